"""The cut assembler: it checks the local snapshots of an epoch and makes a signed manifest, or says why it cannot.

`assemble` is a pure function of the ledger's record of the epoch and of the objects that the reports name, so every
leader makes the same bytes, whatever the order in which the reports came (I8). It trusts no object:

* Each must be of this cluster, epoch, incarnation and topology version, and of the session that the ledger fixed at the start.
  In format 2 it may be of an earlier epoch, if nothing was in flight to it.
* Each must hold exactly the agents that are placed on its participant.
* All channels together must pass `protocol.snapshot.cut.check_cut` (P1). Comparing sums is not enough: if one message is lost
  and another counted twice, the sums are right.

Of format 2 only heads are read, so the work does not grow with the agents. The manifest has format 2 if any local snapshot has.
Participants write no other, but an epoch of format 1 may be open in a stored ledger. If it is sealed, it needs the same bytes again.

A driver runs `assemble_from_store` in a thread. It reads, decodes and checks. The machine decides on retries and deadlines, and
which objects need not be read (`coordinator.leader.known_objects`).

Invariants: I1, I2, I7, I8.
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
from protocol.ports import distant, side_by_side
from protocol.shards import NO_SHARDS
from protocol.snapshot.cut import Violation
from protocol.snapshot.topology import Topology

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord, LedgerState
    from protocol.ports import ObjectStore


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
    """Participant whose object is wrong. For a violation of P1: the receiver of the channel."""
    cause: str
    violation: Violation | None = None
    """The first violation, if it is one of P1."""


def request_for(state: LedgerState, record: EpochRecord) -> AssemblyRequest:
    """What to assemble for an open epoch whose reports are all in.

    The topology has not changed since the start, because the ledger changes it only while no epoch is open. `previous` is
    settled only when no earlier epoch is `STARTED`, because epochs are sealed in order: do not ask before that.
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
            participant=each.id,
            session=each.session,
            snapshot=digests[each.id],
            agents=() if layered else tuple(sorted(each.agents)),
            shards=each.shards or msgspec.UNSET,
        )
        for each in request.members
    ]
    return tuple(sorted((*rows, *request.suspended), key=lambda row: row.participant))


@lru_cache(1)
def _placement(version: int, members: tuple[Member, ...]) -> tuple[Topology, dict[str, str]]:
    """The topology, and `Head.placed` of each member. They are the same for many epochs."""
    return Topology(TopologyVersion(version), members), {each.id: names_digest(each.agents) for each in members}


@lru_cache(1)
def _head_decoder(_cluster: str, _topology: int) -> HeadDecoder:
    """One for each topology, so that the rows of former members go."""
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
        heads: Of the objects that have format 2, which come without their agents.
        inline: The manifest names no member table, however many members it has.

    Returns:
        The manifest and its bytes, or the first thing wrong in the order of participants, then of channels.
    """
    # Imported here, so that whoever imports the machine does not load the checks and all that they need.
    from protocol.snapshot.cut import check_cut

    members = {member.id: member for member in request.members}
    try:
        topology, placed = _placement(request.topology, request.members)
    except ConfigError as error:
        return Refusal(participant="", cause=f"topology {request.topology} is not one: {error}")
    # The objects of suspended agents were checked with their own epoch.
    for name in sorted({*objects, *members}.difference(row.participant for row in request.suspended)):
        agents_fit = heads[name].placed == placed.get(name) if heads and name in heads else None
        cause = _foreign(request, members.get(name), objects.get(name), agents_fit)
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
        newest=max((each.epoch for each in objects.values()), default=0),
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
    request: AssemblyRequest, store: ObjectStore, keys: ClusterKeys, at_hand: Mapping[str, bytes] | None = None
) -> CutAssembled | CutRefused | SnapshotsUnreadable:
    """Read the objects that are not at hand, check, answer. Blocks; for a driver's thread.

    Returns:
        The event to feed to the machine; `took_ns` is the driver's to fill in.
    """
    known, names, far = at_hand or {}, dict(request.snapshots), distant(store) is not None
    data = {participant: known[named] for participant, named in names.items() if named in known}

    def read(participant: str) -> None:
        data[participant] = store.get(snapshot_key(names[participant]), size_max=SNAPSHOT_OBJECT_BYTES_MAX)

    try:
        side_by_side(store, read, [participant for participant in names if participant not in data])
    except StoreError as error:
        participant = next(each for each in names if each not in data)
        if isinstance(error, ObjectCorrupt):
            return CutRefused(epoch=request.epoch, participant=participant, cause=str(error))
        gone = isinstance(error, ObjectMissing)
        return SnapshotsUnreadable(epoch=request.epoch, participant=participant, cause=str(error), gone=gone)
    # A member table is put after the snapshots and before the manifest. Only an idle epoch has a round trip to spare for that.
    inline = far and not request.unchanged
    result = assemble_objects(request, data, keys, inline=inline)
    if isinstance(result, Assembled) and request.sealed not in ("", result.digest):
        result = assemble_objects(request, data, keys, inline=not inline)  # its leader may have chosen otherwise
    if isinstance(result, Refusal):
        return CutRefused(epoch=request.epoch, participant=result.participant, cause=result.cause)
    objects, table = {named: data[participant] for participant, named in names.items()}, result.table
    is_first = far and result.newest == request.epoch - 1
    if table and request.unchanged and (digest(table) in known or (not is_first and _is_whole(store, table))):
        objects[digest(table)], table = table, b""
    return CutAssembled(
        epoch=request.epoch,
        previous=request.previous,
        manifest=result.data,
        digest=result.digest,
        table=table,
        objects=objects if far else {},
        sessions=frozenset(member.session for member in request.members if far),
    )


def _is_whole(store: ObjectStore, table: bytes) -> bool:
    try:
        return store.get(snapshot_key(digest(table)), size_max=len(table)) == table
    except StoreError:
        return False  # the put mends it, or says what is wrong


def _foreign(
    request: AssemblyRequest,
    member: Member | None,
    snapshot: LocalSnapshot | None,
    agents_fit: bool | None,  # noqa: FBT001 - what its head says; None: it lists its agents
) -> str | None:
    """Why this object is not the one that the epoch waits for; None if it is."""
    if member is None:
        return f"an object of somebody who is not a member of epoch {request.epoch}"
    if snapshot is None:
        return f"the local snapshot of {member.id} is missing"
    is_earlier = snapshot.format == LAYERED and snapshot.epoch < request.epoch
    may_repeat = is_earlier and not (member.leaving or any(each.messages for each in snapshot.incoming))
    for what, found, expected in (
        ("cluster", snapshot.cluster, request.cluster),
        ("epoch", snapshot.epoch, snapshot.epoch if may_repeat else request.epoch),
        ("incarnation", snapshot.incarnation, request.incarnation),
        ("participant", snapshot.participant, member.id),
        ("session", snapshot.session, member.session),
        ("topology", snapshot.topology, request.topology),
        ("shards", snapshot.shards or NO_SHARDS, member.shards),
    ):
        if found != expected:
            return f"the local snapshot of {member.id} is of {what} {found}, not {expected}"
    if agents_fit is not None:
        return None if agents_fit else f"the local snapshot of {member.id} holds other agents than are placed there"
    hosted, placed = {agent.id for agent in snapshot.agents if agent.id not in member.shards}, set(member.agents)
    if hosted != placed:
        missing, surplus = sorted(placed - hosted), sorted(hosted - placed)
        what = f"lacks agent {missing[0]}" if missing else f"holds agent {surplus[0]}, which is not placed there"
        return f"the local snapshot of {member.id} {what}"
    return None
