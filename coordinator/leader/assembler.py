"""Validates the local snapshots of an epoch against each other, and builds the signed manifest.

`assemble` is a pure function of the epoch's ledger record and the reported objects. Every leader therefore produces
the same bytes, whatever the order of the reports. No object is trusted:

* Each must match the cluster, epoch, incarnation, topology version and session that the ledger fixed at the start.
  In format 2 it may be reused from an earlier epoch, if no message was in flight to its participant.
* Each must hold exactly the agents that are placed on its participant.
* The channels must form a consistent cut (`protocol.snapshot.cut.check_cut`). Comparing totals is not enough: a lost
  message and a duplicated one would cancel out.

For format 2 only the *head* is read (a snapshot's metadata, without its agents), so the work does not grow with the
number of agents. The manifest has format 2 if any local snapshot does. Participants write only format 2, but a stored
ledger may hold an open epoch of format 1. If that epoch is sealed, its manifest must be reproduced exactly.

The driver runs `assemble_from_store` in a thread. The state machine decides on retries and deadlines, and on which
objects come from its cache (`coordinator.leader.known_objects`).

Invariants (see docs/design): I1, I2, I7, I8.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec

from coordinator.leader.events import AssemblyRequest, CutAssembled, CutRefused, SnapshotsUnreadable
from protocol.epochs.digests import digest, snapshot_key
from protocol.epochs.documents import channel_table, packs_of, sign_manifest
from protocol.epochs.heads import HeadDecoder
from protocol.epochs.layers import Head, names_digest
from protocol.epochs.manifest import LAYERED, LocalSnapshot, Manifest, ManifestMember
from protocol.epochs.outlines import member_table, sign_outline
from protocol.epochs.stored import decode_object
from protocol.errors import ConfigError, ObjectCorrupt, ObjectMissing, StoreError, UnsupportedVersion
from protocol.ids import ParticipantId, TopologyVersion
from protocol.keys import ClusterKeys
from protocol.limits import SNAPSHOT_OBJECT_BYTES_MAX
from protocol.members import Member
from protocol.ports import ObjectStore, distant, map_parallel
from protocol.shards import NO_SHARDS
from protocol.snapshot.cut import Violation
from protocol.snapshot.topology import Topology

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord, LedgerState


@dataclass(frozen=True, slots=True, kw_only=True)
class Assembled:
    """A cut that passed the check, and its manifest."""

    manifest: Manifest
    data: bytes
    """The manifest's canonical, signed bytes."""
    digest: str
    table: bytes = b""
    """The member table, if the manifest names one."""
    newest: int = 0
    """The epoch that has written the newest of its local snapshots."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """Why a cut did not pass the check."""

    participant: str
    """The participant whose object is invalid. For an inconsistent channel, its receiver."""
    cause: str
    violation: Violation | None = None
    """The first violation, if the cut is inconsistent."""


def request_for(state: LedgerState, record: EpochRecord) -> AssemblyRequest:
    """What to assemble for an open epoch whose reports are all in.

    The topology is unchanged since the start, because the ledger changes it only while no epoch is open. Call this
    only when no earlier epoch is `STARTED`: epochs are sealed in order, so `previous` is not final before that.
    """
    assert record.open
    assert record.complete
    assert record.topology == state.topology.version
    suspended = tuple(part.row() for part in state.suspended)
    snapshots = {name: member.snapshot for name, member in record.members.items()}
    newest = state.epochs.get(state.committed)
    unchanged = newest is not None and snapshots == {name: member.snapshot for name, member in newest.members.items()}
    snapshots.update((row.participant, row.snapshot) for row in suspended)
    return AssemblyRequest(
        cluster=state.cluster,
        epoch=record.epoch,
        incarnation=record.incarnation,
        started_at=record.started_at,
        policy=record.reason,
        previous=state.sealed_manifest if record.state == "started" else record.previous,
        topology=record.topology,
        members=state.topology.members,
        snapshots=tuple(sorted(snapshots.items())),
        suspended=suspended,
        unchanged=unchanged,
        sealed="" if record.state == "started" else record.manifest,
        identity=state.identity,
    )


def _rows(request: AssemblyRequest, *, layered: bool) -> tuple[ManifestMember, ...]:
    digests = dict(request.snapshots)
    rows = [
        ManifestMember(
            participant=member.id,
            session=member.session,
            snapshot=digests[member.id],
            agents=() if layered else tuple(sorted(member.agents)),
            shards=member.shards or msgspec.UNSET,
        )
        for member in request.members
    ]
    return tuple(sorted((*rows, *request.suspended), key=lambda row: row.participant))


@lru_cache(1)
def _placement(version: int, members: tuple[Member, ...]) -> tuple[Topology, dict[str, str]]:
    """The topology, and `Head.placed` of each member. They are the same for many epochs."""
    return Topology(TopologyVersion(version), members), {member.id: names_digest(member.agents) for member in members}


@lru_cache(1)
def _head_decoder(_cluster: str, _topology: int) -> HeadDecoder:
    """Return a decoder per topology, so that its cached rows of former members are freed."""
    return HeadDecoder()


def assemble(
    request: AssemblyRequest,
    objects: Mapping[str, LocalSnapshot],
    keys: ClusterKeys,
    heads: Mapping[str, Head] | None = None,
    *,
    inline: bool = False,
) -> Assembled | Refusal:
    """Check the cut and make its manifest.

    Args:
        request: From `request_for`.
        objects: Participant -> decoded object, whose digest was compared with the request's when it was read. In any
            order; those of others than the members are refused.
        keys: Signs the manifest.
        heads: The heads of the format 2 objects, whose entries in `objects` list no agents.
        inline: The manifest names no member table, however many members it has.

    Returns:
        The manifest and its bytes, or the first thing wrong in the order of participants, then of channels.
    """
    # Imported lazily, so that importing the state machine does not load the checker.
    from protocol.snapshot.cut import check_cut

    members = {member.id: member for member in request.members}
    try:
        topology, placed = _placement(request.topology, request.members)
    except ConfigError as error:
        return Refusal(participant="", cause=f"topology {request.topology} is invalid: {error}")
    # The objects of suspended agents were checked with their own epoch.
    for name in sorted({*objects, *members}.difference(row.participant for row in request.suspended)):
        agents_match = heads[name].placed == placed.get(name) if heads and name in heads else None
        cause = _mismatch(request, members.get(name), objects.get(name), agents_match)
        if cause is not None:
            return Refusal(participant=name, cause=cause)
    snapshots = {name: objects[name] for name in sorted(members)}
    violation = check_cut(topology, {ParticipantId(name): snapshot for name, snapshot in snapshots.items()})
    if violation is not None:
        target = violation.channel.target if violation.channel is not None else ""
        return Refusal(participant=violation.participant or target, cause=str(violation), violation=violation)
    layered = bool(heads)
    manifest = Manifest(
        cluster=request.cluster,
        epoch=request.epoch,
        incarnation=request.incarnation,
        topology=request.topology,
        started_at=request.started_at,
        policy=request.policy,
        previous=request.previous,
        members=_rows(request, layered=layered),
        channels=() if layered else channel_table(snapshots),
        packs=() if layered else packs_of(objects.values()),
        merkle_root="",
        identity=request.identity or msgspec.UNSET,
    )
    data = sign_outline(manifest, keys, inline=inline) if layered else sign_manifest(manifest, keys)
    return Assembled(
        manifest=manifest,
        data=data,
        digest=digest(data),
        table=member_table(manifest.members) if layered and not inline else b"",
        newest=max((snapshot.epoch for snapshot in objects.values()), default=0),
    )


def assemble_objects(
    request: AssemblyRequest, data: Mapping[str, bytes], keys: ClusterKeys, *, inline: bool = False
) -> Assembled | Refusal:
    """`assemble` on the objects' bytes: digests are compared before anything is decoded."""
    heads: dict[str, Head] = {}
    decoder = _head_decoder(request.cluster, request.topology)
    for participant, expected in request.snapshots:
        if participant not in data:
            return Refusal(participant=participant, cause=f"the local snapshot of {participant} is missing")
        try:
            heads[participant] = decode_object(data[participant], expected, decoder).head
        except (ObjectCorrupt, UnsupportedVersion) as error:
            return Refusal(participant=participant, cause=str(error))
    layered = {name: head for name, head in heads.items() if head.snapshot.format == LAYERED}
    return assemble(request, {name: head.snapshot for name, head in heads.items()}, keys, layered, inline=inline)


def assemble_from_store(
    request: AssemblyRequest, store: ObjectStore, keys: ClusterKeys, cached_objects: Mapping[str, bytes] | None = None
) -> CutAssembled | CutRefused | SnapshotsUnreadable:
    """Read the objects that the cache `cached_objects` lacks, and assemble the cut. Blocks, so run it in a thread.

    Returns:
        The event for the state machine. The driver fills in `took_ns`.
    """
    cached = cached_objects or {}
    digests = dict(request.snapshots)
    is_remote = distant(store) is not None
    data = {participant: cached[key] for participant, key in digests.items() if key in cached}

    def read(participant: str) -> None:
        data[participant] = store.get(snapshot_key(digests[participant]), size_max=SNAPSHOT_OBJECT_BYTES_MAX)

    try:
        map_parallel(store, read, [participant for participant in digests if participant not in data])
    except StoreError as error:
        participant = next(name for name in digests if name not in data)
        if isinstance(error, ObjectCorrupt):
            return CutRefused(epoch=request.epoch, participant=participant, cause=str(error))
        gone = isinstance(error, ObjectMissing)
        return SnapshotsUnreadable(epoch=request.epoch, participant=participant, cause=str(error), gone=gone)
    # A separate member table costs a round trip between the snapshots and the manifest. Only an idle epoch has one
    # to spare.
    inline = is_remote and not request.unchanged
    result = assemble_objects(request, data, keys, inline=inline)
    if isinstance(result, Assembled) and request.sealed not in ("", result.digest):
        result = assemble_objects(request, data, keys, inline=not inline)  # its leader may have chosen otherwise
    if isinstance(result, Refusal):
        return CutRefused(epoch=request.epoch, participant=result.participant, cause=result.cause)
    objects = {key: data[participant] for participant, key in digests.items()}
    table = result.table
    is_first_idle_epoch = is_remote and result.newest == request.epoch - 1
    if (
        table
        and request.unchanged
        and (digest(table) in cached or (not is_first_idle_epoch and _is_intact(store, table)))
    ):
        # The table is already stored, so it is cached instead of being written again.
        objects[digest(table)] = table
        table = b""
    return CutAssembled(
        epoch=request.epoch,
        previous=request.previous,
        manifest=result.data,
        digest=result.digest,
        table=table,
        objects=objects if is_remote else {},
        sessions=frozenset(member.session for member in request.members if is_remote),
    )


def _is_intact(store: ObjectStore, table: bytes) -> bool:
    try:
        return store.get(snapshot_key(digest(table)), size_max=len(table)) == table
    except StoreError:
        return False  # writing it again either repairs it or reports the error


def _mismatch(
    request: AssemblyRequest,
    member: Member | None,
    snapshot: LocalSnapshot | None,
    agents_match: bool | None,  # noqa: FBT001 - according to the head; None if the snapshot lists its agents
) -> str | None:
    """Explain why a snapshot does not belong to this epoch and member, or return None if it does."""
    if member is None:
        return f"got a snapshot from a participant that is not a member of epoch {request.epoch}"
    if snapshot is None:
        return f"the local snapshot of {member.id} is missing"
    is_earlier = snapshot.format == LAYERED and snapshot.epoch < request.epoch
    may_repeat = is_earlier and not (member.leaving or any(channel.messages for channel in snapshot.incoming))
    for field, actual, expected in (
        ("cluster", snapshot.cluster, request.cluster),
        ("epoch", snapshot.epoch, snapshot.epoch if may_repeat else request.epoch),
        ("incarnation", snapshot.incarnation, request.incarnation),
        ("participant", snapshot.participant, member.id),
        ("session", snapshot.session, member.session),
        ("topology", snapshot.topology, request.topology),
        ("shards", snapshot.shards or NO_SHARDS, member.shards),
    ):
        if actual != expected:
            return f"the local snapshot of {member.id} is of {field} {actual}, not {expected}"
    if agents_match is not None:
        return None if agents_match else f"the local snapshot of {member.id} does not match the agents assigned to it"
    hosted = {agent.id for agent in snapshot.agents if agent.id not in member.shards}
    placed = set(member.agents)
    if hosted != placed:
        missing = sorted(placed - hosted)
        surplus = sorted(hosted - placed)
        problem = f"lacks agent {missing[0]}" if missing else f"holds agent {surplus[0]}, which is not placed there"
        return f"the local snapshot of {member.id} {problem}"
    return None
