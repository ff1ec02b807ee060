"""Reads what a restore or handover needs from the store: local snapshots, in-flight messages and idempotency keys.

All calls block, and none touches an agent. `EpochLoader` runs them in a thread and then loads the agents.
A *source* is a participant whose local snapshot holds agents that are now placed here. *Sleeper files* hold the records
of idle on-demand agents. *Unrouted* messages are those whose target had no host.
"""

from __future__ import annotations

import logging
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from participant.agents.admission.backlog import Backlog
from participant.logs.inputs import InputDigests, came_with_token, message_digest
from participant.snapshots.filed import SleeperIndex
from participant.snapshots.keys.loading import KeyLoader, Share
from participant.snapshots.keys.table import KeyTable
from participant.snapshots.loading import split_envelopes
from participant.snapshots.sleepers import is_forgotten
from participant.snapshots.takeover import (
    Placed,
    Plan,
    in_flight,
    messages_to_forward,
    plan,
    renamed_bytes,
    renamed_delivery,
)
from participant.state.encoding.serializers import PickleAllowed, allow_pickle, refuse_foreign_pickles
from protocol.control.messages import Restore, Resume
from protocol.epochs.contents import decode_envelope
from protocol.epochs.digests import manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.key_runs import NO_DIGEST
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import is_tombstone
from protocol.epochs.stored import StoredEpoch, read_snapshot, with_members
from protocol.epochs.suspension import SuspendedPart, kept_with
from protocol.errors import ObjectCorrupt, RecoveryError
from protocol.ids import Epoch, ParticipantId
from protocol.limits import CONTENT_BYTES_MAX, MANIFEST_BYTES_MAX
from protocol.shards import NO_SHARDS, Shards, Stay
from protocol.system.failpoints import fp_store

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from participant.machine.events import Delivery
    from participant.snapshots.packing import EncodingLimits
    from participant.snapshots.scratch import NewScratch
    from protocol.epochs.manifest import ChunkRef, LocalSnapshot, Manifest, ManifestMember
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")


class Sources(NamedTuple):
    """The objects that a restore needs, read and checked."""

    plan: Plan
    manifest: Manifest | None
    snapshots: dict[str, LocalSnapshot]
    filed: dict[str, SleeperIndex]
    """By source: the sleeping agents of the plan's shards that are not listed in its snapshot's `agents`."""
    in_flight: dict[str, list[Delivery]]
    """In-flight messages, by target agent."""
    unrouted: list[Delivery]
    allowed: PickleAllowed | None
    keys: KeyTable
    renames: Mapping[str, str]
    older: Mapping[str, int]
    """Snapshots of suspended agents -> ns by which they are older than the epoch."""
    backlog: Backlog
    session: int = 0
    """See `Restoration.session`."""
    need_ledger: tuple[str, ...] | None = None
    """See `SuspendedPart.need_ledger`. After a rollback all agents need it, since they may have kept running."""
    stays: tuple[Stay, ...] = ()
    """See `Restore.stays`; without the hosts whose effect ledgers the epoch names."""


def _targets(part: LocalSnapshot, reader: ChunkReader) -> Iterator[str]:
    """The on-demand agents to which messages were in flight."""
    everybody = Placed(frozenset(), part.shards or NO_SHARDS)
    for channel in part.incoming:
        name = f"channel {channel.source}->{part.participant}"
        deliveries, _ = in_flight(channel, joined(reader, channel.chunks), name, here=everybody, theirs=everybody)
        yield from (message.target for message, _ in deliveries)


def _placement_for(me: str, stored: StoredEpoch, command: Restore) -> Manifest:
    """Return the manifest, with agent lists loaded for the members that `me` needs: usually only itself."""
    renames = dict(command.renames)
    members = {member.id: member for member in command.members}
    sought = set(members[me].agents if me in members else ())
    likely = {str(name): member.agents for name, member in members.items()}
    departed = [name for name in stored.rows if name not in members]
    # The manifest says where shards were. Named agents must be searched for, starting with the likeliest snapshots.
    for names in (stored.rows.keys() & {me}, departed, list(stored.rows)):
        for row in stored.placements(names, likely):
            sought.difference_update(renames.get(agent, agent) for agent in row.agents)
        if not sought:
            break
    # The first member, or the first that hosts anything, is the successor of those whose agents have no new host
    # (`plan`).
    hosting = (member.id for member in command.members if member.agents or member.hosts)
    if me in {min(members, default=""), min(hosting, default="")}:
        stored.placements(departed, likely)
    return msgspec.structs.replace(stored.outline, members=tuple(stored.rows.values()))


def _host_by_shard(command: Restore, agent: str) -> str:
    return next((member.id for member in command.members if agent in member.shards), "")


def _released(
    snapshot: LocalSnapshot, reader: ChunkReader, before: ManifestMember, after: SuspendedPart | None
) -> list[Delivery]:
    """Return the unrouted messages that were held for the agents in `before`, but not for those suspended `after`."""
    name = f"unrouted messages of {snapshot.participant}"
    held = ((decode_envelope(data, name), data) for data in split_envelopes(joined(reader, snapshot.unrouted), name))
    waited = kept_with(snapshot, before)
    waits = kept_with(snapshot, None if after is None else after.row())
    return [delivery for delivery in held if waited(delivery[0]) and not waits(delivery[0])]


def _shared_refs(snapshots: Iterable[LocalSnapshot]) -> Iterator[ChunkRef]:
    """The chunks that belong to no agent."""
    for snapshot in snapshots:
        yield from snapshot.unrouted
        yield from (ref for channel in snapshot.incoming for ref in channel.chunks)


def read_backlog(
    snapshot: LocalSnapshot, reader: ChunkReader, shards: Shards, renames: Mapping[str, str] | None = None
) -> Backlog:
    """Read the part of a snapshot's backlog that belongs to these shards."""
    backlog = Backlog()
    if snapshot.backlog and shards:
        name = f"backlog of {snapshot.participant}"
        for data in split_envelopes(joined(reader.expect(snapshot.backlog), snapshot.backlog), name):
            target = decode_envelope(data, name).target
            if target in shards:
                backlog.add(target, renamed_bytes(data, renames or {}, name))
    return backlog


def joined(reader: ChunkReader, refs: Iterable[ChunkRef]) -> bytes:
    """The bytes of these chunks."""
    return reader.join(refs, size_max=CONTENT_BYTES_MAX)


class SourceReader:
    """Reads the `Sources` for one participant. See `EpochLoader` for the arguments."""

    def __init__(
        self,
        *,
        store: ObjectStore,
        keys: ClusterKeys,
        participant: ParticipantId,
        allow_cloudpickle: bool,
        sleeps: bool,
        new_scratch: NewScratch,
        digests: InputDigests,
        limits: EncodingLimits,
        wall_seconds: Callable[[], int],
    ) -> None:
        self._store = store
        self._keys = keys
        self._participant = participant
        self._allow_cloudpickle = allow_cloudpickle
        self._sleeps = sleeps
        self._new_scratch = new_scratch
        self._digests = digests
        self._limits = limits
        self._wall_seconds = wall_seconds

    def with_sleepers(
        self, part: LocalSnapshot, shards: Shards, needed: Iterable[str] = ()
    ) -> tuple[LocalSnapshot, SleeperIndex]:
        """Copy the sleeper files of these shards, and move the `needed` agents into the snapshot's `agents`."""
        if not part.sleepers:
            return part, SleeperIndex()
        filed = SleeperIndex.copy_of(part.sleepers, shards, self._store, self._new_scratch)
        for agent in part.agents:
            filed.take(agent.id)
        more = [*filter(None, map(filed.take, needed))] if self._sleeps else [*filed.records()]
        agents = (*(agent for agent in part.agents if not is_tombstone(agent)), *more)
        return msgspec.structs.replace(part, agents=agents), filed if self._sleeps else SleeperIndex()

    def with_keys(self, part: LocalSnapshot, filed: SleeperIndex, share: Share) -> tuple[LocalSnapshot, KeyTable]:
        """Load a share of the key table, after `with_sleepers`.

        Below data format 5, replies are in the agents' records. They move to the table, and the returned snapshot has
        the records without them.
        """
        loader = KeyLoader(part, share, ChunkReader(self._store), self._new_scratch, self._limits)
        if loader.has_runs:
            return part, loader.load()
        records = list(part.agents)
        if any(view.file.summary().replies for view in filed.views):
            records += filter(None, map(filed.take, [record.id for record in filed.records() if record.replies]))
        with_replies = [record for record in records if record.replies and share.holds(record.id)]
        if not (with_replies or part.input_tokens):
            return part, KeyTable()
        keys = loader.convert(with_replies, self._wall_seconds())
        for error in loader.unreadable:
            log.error("some old replies are damaged and were dropped: %s", error)
        agents = tuple(msgspec.structs.replace(record, replies=()) for record in records)
        return msgspec.structs.replace(part, agents=agents), keys

    def of_restore(self, command: Restore) -> Sources:
        """Read what this participant needs from the epoch that the command restores."""
        stored = None
        manifest = None
        allowed = None
        if command.epoch:
            key = manifest_key(Epoch(command.epoch))
            fp_store("restore.before_read", key)
            data = self._store.get(key, size_max=MANIFEST_BYTES_MAX)
            stored = StoredEpoch(
                self._store, decode_manifest(data, expected=command.manifest, name=key), sleepers=False
            )
            manifest = _placement_for(self._participant, stored, command)
            if self._allow_cloudpickle:
                allowed = allow_pickle(data, self._keys, allow_cloudpickle=True, store=self._store)
        renames = dict(command.renames)
        wanted = plan(self._participant, command.members, manifest, renames)
        rows = {} if manifest is None else {member.participant: member for member in manifest.members}
        snapshots = {} if stored is None else stored.snapshots(wanted.sources())
        suspended = {part.snapshot: part for part in command.suspended}
        older = {
            name: command.ages.get(row.left.epoch, max(0, manifest.started_at - row.left.started_at))
            for name, row in rows.items()
            if row.left and manifest is not None
        }
        placed = {agent: str(member.id) for member in command.members for agent in member.agents}
        own = next((member.shards for member in command.members if member.id == self._participant), NO_SHARDS)
        to_new_agents: list[Delivery] = []
        flying: dict[str, list[Delivery]] = {}
        unrouted: list[Delivery] = []
        backlog = Backlog()
        keys = KeyTable()
        reader = ChunkReader(self._store).expect(_shared_refs(snapshots.values()))
        filed: dict[str, SleeperIndex] = {}
        for source, stored_snapshot in snapshots.items():
            here = Placed(frozenset(wanted.agents.get(source, ())), wanted.shards.get(source, NO_SHARDS))
            # A sleeping turn may have called an agent that is renamed.
            turns = (turn.agent for turn in stored.sleeping(source)) if stored is not None and renames else ()
            snapshot, filed[source] = self.with_sleepers(
                stored_snapshot, here.shards, chain(own.named, _targets(stored_snapshot, reader), turns)
            )
            share = Share(frozenset(wanted.agents.get(source, ())), here.shards, source == self._participant, renames)
            snapshot, their_keys = self.with_keys(snapshot, filed[source], share)
            if renames:
                awake = tuple(msgspec.structs.replace(record, waits=None) for record in snapshot.agents)
                snapshot = msgspec.structs.replace(snapshot, agents=awake)
            snapshots[source] = snapshot
            is_successor = source in wanted.inherits
            theirs = Placed(frozenset(agent.id for agent in snapshot.agents), snapshot.shards or NO_SHARDS)
            self._refuse_foreign_pickles(source, snapshot, filed[source], here)
            forgotten = {agent.id for agent in snapshot.agents if is_forgotten(agent)}
            backlog.extend(read_backlog(snapshot, reader, here.shards, renames))
            for agent in own.named:
                if agent in here.shards and (agent in theirs.agents or agent in backlog):
                    raise RecoveryError(f"epoch {command.epoch} holds {agent} as an on-demand agent: do not declare it")
            released = _released(snapshot, reader, rows[source], suspended.get(rows[source].snapshot))
            senders: dict[str, str] = {
                agent: placed.get(renames.get(agent, agent)) or _host_by_shard(command, agent)
                for agent in {message.source for message, _ in released}
                if agent in theirs
            }
            unrouted += messages_to_forward(released, self._participant, senders, is_successor=is_successor)
            # What was in flight beside released shards belongs to the agents that stayed, and has arrived since.
            incoming = () if rows[source].left else snapshot.incoming
            for channel in incoming:
                name = f"channel {channel.source}->{source}"
                items = joined(reader, channel.chunks)
                mine, others = in_flight(channel, items, name, here=here, theirs=theirs)
                for delivery in mine:
                    message = delivery[0]
                    is_new = message.target not in theirs.agents or message.target in forgotten
                    if is_new and message.target not in backlog:
                        to_new_agents.append(delivery)  # The router will create the target agent.
                        continue
                    if came_with_token(message.source, message.id):
                        # Drop a duplicate input, as the former host would have: it had arrived there before the cut.
                        if their_keys.digest(message.id) is not None:
                            continue
                        digest = NO_DIGEST if renames else message_digest(message, self._digests)
                        their_keys.add(message.id, renames.get(message.target, message.target), digest, forwarded=True)
                    if message.target in backlog:
                        backlog.add(message.target, renamed_delivery(delivery, renames)[1])
                    else:
                        flying.setdefault(message.target, []).append(delivery)
                if is_successor:
                    unrouted += others
            keys.adopt(their_keys)
        unrouted[:0] = to_new_agents
        if renames:
            flying = {agent: [renamed_delivery(pending, renames) for pending in held] for agent, held in flying.items()}
            unrouted = [renamed_delivery(pending, renames) for pending in unrouted]
        stays = tuple(
            msgspec.structs.replace(visit, shards=(visit.shards & own) - wanted.shards.get(visit.host, NO_SHARDS))
            for visit in command.stays
        )
        return Sources(
            wanted, manifest, snapshots, filed, flying, unrouted, allowed, keys, renames, older, backlog, stays=stays
        )

    def of_suspended(self, command: Resume) -> Sources:
        """Read what is needed to resume agents from the last snapshot of a participant that has shut down."""
        part = command.part
        allowed = None
        if self._allow_cloudpickle:
            key = manifest_key(Epoch(part.epoch))
            data = self._store.get(key, size_max=MANIFEST_BYTES_MAX)
            allowed = allow_pickle(data, self._keys, allow_cloudpickle=True, store=self._store)
            members = with_members(self._store, decode_manifest(data, name=key)).members
            if all(member.snapshot != part.snapshot for member in members):
                raise ObjectCorrupt("get", key, f"it does not name the last local snapshot of {part.participant}")
        snapshot, filed = self.with_sleepers(self.snapshot(part.snapshot), command.shards, part.need_ledger or ())
        reader = ChunkReader(self._store)
        reader.expect(snapshot.unrouted)
        share = Share(frozenset(command.agents), command.shards, is_own=False)
        snapshot, keys = self.with_keys(snapshot, filed, share)
        rest = part.without(command.agents, command.shards)
        here = Placed(frozenset(command.agents), command.shards)
        self._refuse_foreign_pickles(part.participant, snapshot, filed, here)
        return Sources(
            plan=Plan(
                {part.participant: command.agents}, (), (), {part.participant: command.shards} if command.shards else {}
            ),
            manifest=None,
            snapshots={part.participant: snapshot},
            filed={part.participant: filed},
            in_flight={},
            unrouted=_released(snapshot, reader, part.row(), rest),
            allowed=allowed,
            keys=keys,
            renames={},
            older={},
            backlog=read_backlog(snapshot, reader, command.shards),
            need_ledger=part.need_ledger,
            session=command.session,
        )

    def _refuse_foreign_pickles(self, writer: str, snapshot: LocalSnapshot, filed: SleeperIndex, here: Placed) -> None:
        """Check sleeping agents too, or our next snapshot would present their pickles as our own."""
        taken = (agent for agent in snapshot.agents if agent.id in here)
        refuse_foreign_pickles(self._keys, writer, chain(taken, filed.records()))

    def snapshot(self, named: str) -> LocalSnapshot:
        """A local snapshot, without the agents in its sleeper files."""
        return read_snapshot(self._store, named, sleepers=False)
