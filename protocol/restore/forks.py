"""Forks: new clusters, with their own name, secret and incarnations, that start from another cluster's epoch.

The fork's store is written in this order: ``format.json``, the packs (unchanged), the local snapshots (rewritten, since
they contain the cluster name), the manifest (signed with the new secret), and finally ``fork.json``, which records the
origin. The original is only read. Forking is idempotent, so an interrupted fork can be resumed.

``fork.json`` keeps a fork harmless. While it says `dry_run`, participants that use this store do no steps and write to
no sink, and coordinators raise no fences of sinks, which belong to the original.

A fork does not copy the original's input logs and effect ledgers. Input that is in a log and not in the epoch stays
with the original. The epoch has the results of steps whose turns were running. A fork has an identity of its own, so
its ids and tokens differ from the original's. It knows the original's identity, to find results of steps that the
original has done.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.epochs.digests import digest, manifest_key, pack_key, snapshot_key
from protocol.epochs.documents import (
    canonical_json,
    decode_manifest,
    encode_local_snapshot,
    packs_of,
    sign_manifest,
)
from protocol.epochs.endorsements import ENDORSE_HINT, Endorsements
from protocol.epochs.genuine import GenuineManifests
from protocol.epochs.layers import encode_standalone, holds_keys, whole_records
from protocol.epochs.manifest import LAYERED, Count, DigestText, LocalSnapshot, Name, Number, Text
from protocol.epochs.outlines import member_table, sign_outline
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import with_sleepers
from protocol.epochs.stored import StoredEpoch, read_objects, records_of, snapshot_of
from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt, ObjectMissing, UnsupportedVersion, printable
from protocol.limits import FORK_BYTES_MAX, MANIFEST_BYTES_MAX, PACK_OBJECT_BYTES_MAX
from protocol.ports import ObjectStore, PutResult

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys

FORK_KEY: Final = "fork.json"
FORK_FORMAT: Final = 1
_NO_LEDGER: Final = "none"
_ORIGINAL_LEDGER: Final = "original/effects"
"""Names as in `participant.effects.coverage`.

Not ``shared``: Redis keeps the original's steps under another identity.
"""


class Fork(msgspec.Struct, frozen=True, kw_only=True):
    """``fork.json``: the epoch from which a cluster began."""

    format: int = FORK_FORMAT
    cluster: Name
    epoch: Number
    """The epoch from which it begins."""
    manifest: DigestText
    """Digest of that epoch's manifest in the fork's own store."""
    incarnation: Number
    """Incarnation of that epoch. The fork's own ones are higher."""
    session: Count
    """Highest session in that epoch. The fork's own ones are higher."""
    members: Count
    started_at: Count
    """Wall clock of the epoch, ns."""
    origin_cluster: Name
    origin_manifest: DigestText
    dry_run: bool = True
    """No step is done, and nothing is written to a sink."""
    signature: Text = ""
    """Keyed BLAKE3 with the fork's secret over the canonical bytes with this field empty."""
    origin_identity: Text | msgspec.UnsetType = msgspec.UNSET
    """The original's identity, by which results of its steps are found. Unset: it has none but its name."""
    do_repeatable: bool | msgspec.UnsetType = msgspec.UNSET
    """True: in spite of `dry_run`, `repeatable` steps are done, such as a model's calls."""


class ForkReport(NamedTuple):
    """The result of `make_fork`."""

    fork: Fork
    copied: int
    """Objects that were written."""
    present: int
    """Objects that were there already, with the right bytes."""
    bytes: int
    """Total bytes written."""


def read_fork(store: ObjectStore, keys: ClusterKeys) -> Fork | None:
    """Read ``fork.json``. Returns None if the cluster is not a fork. Blocks.

    Raises:
        ObjectCorrupt: ``fork.json`` is corrupt. The caller must not assume that steps are allowed.
        StoreError: The store failed.
    """
    try:
        data = store.get(FORK_KEY, size_max=FORK_BYTES_MAX)
    except ObjectMissing:
        return None
    try:
        fork = msgspec.json.decode(data, type=Fork)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise ObjectCorrupt("get", FORK_KEY, f"invalid content: {printable(error)}") from None
    if fork.format != FORK_FORMAT:
        raise ObjectCorrupt("get", FORK_KEY, f"has format {fork.format}; this build reads {FORK_FORMAT}")
    if not Endorsements(store, keys).accepts(signed_bytes(fork), fork.signature):
        raise ObjectCorrupt(
            "get",
            FORK_KEY,
            f"its signature is wrong: it was changed, or was signed with another secret; {ENDORSE_HINT}",
        )
    return fork


def make_fork(
    source: ObjectStore,
    epoch: int,
    source_keys: ClusterKeys | None,
    target: ObjectStore,
    cluster: ClusterName,
    keys: ClusterKeys,
    *,
    identity: str,
    dry_run: bool = True,
    do_repeatable: bool = False,
    imported: bool = False,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> ForkReport:
    """Make an epoch of one cluster the beginning of another. Blocks; asks no coordinator.

    Args:
        source: Store of the original; only read.
        epoch: A committed epoch of the original.
        source_keys: To check its signature; None: it is not checked.
        target: Store of the fork, with its ``format.json``. It holds nothing else yet, or an earlier attempt at this
            fork.
        cluster: Name of the fork.
        keys: The fork's keys.
        identity: The fork's identity, taken from its store.
        dry_run: As in `Fork`.
        do_repeatable: As in `Fork`.
        imported: The source is a file, so the name may stay. Without `dry_run`, the original has ended with this epoch.
        progress: Called with objects done and objects in all.

    Raises:
        ConfigError: The target is the original, or holds another cluster, fork or epoch.
        ObjectMissing: There is no such epoch, or it lacks an object.
        ObjectCorrupt: An object of it is damaged, or its signature is wrong.
        UnsupportedVersion: A later build wrote it.
        StoreError: A store failed.
    """
    key = manifest_key(epoch)
    data = source.get(key, size_max=MANIFEST_BYTES_MAX)
    manifest = decode_manifest(data, name=key)
    if manifest.epoch != epoch:
        raise ObjectCorrupt("get", key, f"it is the manifest of epoch {manifest.epoch}")
    if source_keys is not None and not GenuineManifests(source, source_keys).accepts(data, manifest):
        raise ObjectCorrupt("get", key, "its signature is wrong: it was changed, or was signed with another secret")
    if manifest.cluster == cluster and not imported:
        raise ConfigError("--cluster", f"{cluster} is the original's own name; a fork needs another one")
    _require_empty(target, epoch)

    manifest = StoredEpoch(source, manifest).manifest
    tally = _Tally(target, of=len(manifest.packs) + len(manifest.members) + bool(manifest.table) + 2, progress=progress)
    for pack in manifest.packs:
        where = pack_key(pack)
        tally.put(where, _verified(source, where, pack, PACK_OBJECT_BYTES_MAX))
    members = []
    listed = frozenset(manifest.packs)
    for member in manifest.members:
        snapshot = _with_turns_awake(source, _read_losslessly(source, member.snapshot))
        # A leader of an older build does not list the packs of dead letters.
        for pack in sorted(set(packs_of((snapshot,))) - listed):
            tally.put(pack_key(pack), _verified(source, pack_key(pack), pack, PACK_OBJECT_BYTES_MAX))
        if imported and not dry_run:
            snapshot = _without_ledger(snapshot)
        # Positions in the original's input log mean nothing here: the fork has an input log of its own.
        written = (encode_standalone if snapshot.format == LAYERED else encode_local_snapshot)(
            msgspec.structs.replace(snapshot, cluster=cluster, input_position=msgspec.UNSET)
        )
        named = digest(written)
        tally.put(snapshot_key(named), written)
        members.append(msgspec.structs.replace(member, snapshot=named))
    own = msgspec.structs.replace(
        manifest, cluster=cluster, identity=identity or msgspec.UNSET, members=tuple(members), previous=""
    )
    if own.format == LAYERED and (table := member_table(members)):
        tally.put(snapshot_key(digest(table)), table)
    signed = (sign_outline if own.format == LAYERED else sign_manifest)(own, keys)
    tally.put(key, signed)
    fork = Fork(
        cluster=cluster,
        epoch=epoch,
        manifest=digest(signed),
        incarnation=manifest.incarnation,
        session=max((member.session for member in members), default=0),
        members=len(members),
        started_at=manifest.started_at,
        origin_cluster=manifest.cluster,
        origin_manifest=digest(data),
        dry_run=dry_run,
        origin_identity=manifest.identity,
        do_repeatable=do_repeatable or msgspec.UNSET,
    )
    fork = msgspec.structs.replace(fork, signature=keys.sign_manifest(signed_bytes(fork)))
    tally.put(FORK_KEY, canonical_json(fork))
    return ForkReport(fork, tally.copied, tally.present, tally.bytes)


def _read_losslessly(store: ObjectStore, named: str) -> LocalSnapshot:
    """Read a local snapshot, and check that this build can rewrite it without losing unknown fields."""
    objects = list(read_objects(store, named))
    snapshot, (key, data, _) = snapshot_of(objects), objects[0]
    if snapshot.format == LAYERED:
        rewritten = whole_records(snapshot)
        # The records of the key table are plain lists of chunks, which the rewrite joins into one.
        is_lossy = any(
            rewritten.get(name) != record for name, record in records_of(objects).items() if not holds_keys(name)
        )
    else:
        is_lossy = encode_local_snapshot(snapshot) != data
    if is_lossy:
        raise UnsupportedVersion(f"{key} has parts that this build does not know; fork it with the newer build")
    return snapshot


def _with_turns_awake(store: ObjectStore, snapshot: LocalSnapshot) -> LocalSnapshot:
    """Wake all suspended turns. A fork has different question ids, so each turn must run once to ask again."""
    turns = [agent for agent in with_sleepers(snapshot, ChunkReader(store)).agents if agent.waits is not None]
    if not turns:
        return snapshot
    agents = {agent.id: msgspec.structs.replace(agent, waits=None) for agent in (*snapshot.agents, *turns)}
    return msgspec.structs.replace(snapshot, agents=tuple(agents[agent] for agent in sorted(agents)))


def _without_ledger(snapshot: LocalSnapshot) -> LocalSnapshot:
    """Detach the ended original's effect ledger. Only running turns can have steps there that the epoch lacks."""
    agents = tuple(
        msgspec.structs.replace(agent, ledgers=tuple(sorted({*agent.ledgers, _ORIGINAL_LEDGER})))
        if agent.running and snapshot.ledger != _NO_LEDGER
        else agent
        for agent in snapshot.agents
    )
    return msgspec.structs.replace(snapshot, agents=agents, ledger=_NO_LEDGER)


class _Tally:
    def __init__(self, target: ObjectStore, *, of: int, progress: Callable[[int, int], None]) -> None:
        self._target = target
        self._of = of
        self._progress = progress
        self.copied = self.present = self.bytes = 0

    def put(self, key: str, data: bytes) -> None:
        """Write an object, or see that it is there with these bytes."""
        try:
            outcome = self._target.put(key, data)
        except ObjectConflict:
            raise ConfigError(
                "--store",
                f"{self._target.url} has another {key}: it holds another cluster or fork; specify another store",
            ) from None
        if outcome is PutResult.CREATED:
            self.copied += 1
            self.bytes += len(data)
        else:
            self.present += 1
        self._progress(self.copied + self.present, self._of)


def _require_empty(target: ObjectStore, epoch: int) -> None:
    """Reject a target store that already contains other epochs."""
    from protocol.offline.verify import committed_epochs

    others = [number for number in committed_epochs(target) if number != epoch]
    if others:
        raise ConfigError(
            "--store",
            f"{target.url} holds epoch {others[0]} already: a fork needs an empty store; specify another cluster",
        )


def _verified(store: ObjectStore, key: str, named: str, size_max: int) -> bytes:
    from protocol.epochs.packs import is_pack

    data = store.get(key, size_max=size_max)
    if not is_pack(data, named):
        raise ObjectCorrupt("get", key, f"expected digest {named}, found {digest(data)} over {len(data)} bytes")
    return data


def signed_bytes(fork: Fork) -> bytes:
    """What its signature covers."""
    return b"cleancut fork\0" + canonical_json(msgspec.structs.replace(fork, signature=""))
