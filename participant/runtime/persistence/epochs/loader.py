"""Loads agents from an epoch. Threads read the epoch's objects, and the event loop loads a few agents at a time.

Each object is checked against the digest that names it, from the manifest down to each chunk. The manifest's digest
comes with the leader's restore command. No message is delivered before everything is loaded. If something cannot be
loaded, the restore fails and names it.

Idle on-demand agents stay *asleep*: only their snapshot records are kept, in memory (`asleep`) or in index files
(`filed`). The local effect ledger *covers* another ledger if it has all of that ledger's steps. Agents and shards are
tagged with the uncovered ledgers that they have used, so that steps recorded only there are not silently repeated.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import asyncio
import logging
import time
from functools import cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

import msgspec

from participant.agents.admission.backlog import Backlog
from participant.agents.hosting.forgetting import forgotten_host
from participant.agents.persistence.placeholder import NO_STATE
from participant.agents.persistence.shard_notes import RENEWED, ShardNotes
from participant.agents.restoration import Restoration
from participant.agents.scheduling import start_schedules
from participant.effects.coverage import NONE, unnamed
from participant.logs.inputs import InputDigests, digests_as_sent
from participant.runtime.base.backoff import JitteredBackoff
from participant.runtime.base.scratch import ScratchFile
from participant.runtime.base.threads import in_thread
from participant.runtime.persistence.epochs.sources import SourceReader, Sources, joined, read_backlog
from participant.snapshots.decode_ahead import decode_ahead
from participant.snapshots.filed import SleeperIndex
from participant.snapshots.keys.loading import Share
from participant.snapshots.keys.table import KeyTable
from participant.snapshots.loading import SavedAgent, read_agent, split_envelopes
from participant.snapshots.packing import PRODUCTION, EncodingLimits
from participant.snapshots.reuse import note_loaded
from participant.snapshots.sleepers import is_forgotten, load_stored, samples, waking, was_quiet, with_ledgers
from participant.snapshots.takeover import StateHash, renamed_bytes
from participant.state.encoding.serializers import PickleAllowed, allow_own_pickle
from protocol.control.messages import Restore, Resume
from protocol.epochs.contents import decode_envelope
from protocol.epochs.documents import loaded_refs
from protocol.epochs.journal import OpenQuestion, renamed_calls
from protocol.epochs.packs import ChunkReader
from protocol.errors import ObjectCorrupt, ObjectMissing, RecoveryError, StoreError
from protocol.ids import ClusterName, ParticipantId
from protocol.limits import KIB, RESTORE_RETRY_NS, SLEEPERS_CHECK_NS
from protocol.restore.ancestry import identity_of
from protocol.restore.damage import epoch_without, find_damage
from protocol.restore.renames import renamed_envelope
from protocol.shards import NO_SHARDS, Shards
from protocol.system.python_gc import collector_off

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Clock
    from participant.snapshots.scratch import NewScratch
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, LocalSnapshot
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")


BATCH_AGENTS: Final = 32
"""Maximum number of agents that a thread reads before the event loop loads them."""
BATCH_BYTES: Final = 512 * KIB
"""Limit for the bytes of such a batch, which has at least one agent. Small batches are still in the processor's cache
when they are decoded. That saves an eighth of the work, compared with batches of 8 MiB. Two batches are in memory at
once."""

Batch: TypeAlias = "list[tuple[str, AgentSnapshot]]"
"""Agents' parts of an epoch, each with the participant that hosted the agent."""


class Loaded(NamedTuple):
    """The result of a restore that succeeded."""

    hosts: list[AgentHost]
    state: str
    """Digest of everything that was loaded."""
    unrouted: tuple[Delivery, ...]
    input_position: int | None
    """Position in this participant's input log up to which the epoch holds the input; None: the epoch does not have
    this participant."""
    keys: KeyTable
    """The idempotency keys that these agents have received, and their replies."""
    notes: ShardNotes
    asleep: dict[str, AgentSnapshot]
    """On-demand agents that stay in the store. Their timers are converted to this driver's clock."""
    filed: SleeperIndex
    """Sleeping agents whose records are in files instead of `asleep`."""
    backlog: Backlog
    """Messages for agents that are not among `hosts`."""
    carried_samples: Sequence[AgentHost] = ()
    """Throwaway copies of sampled sleeping agents whose class is missing or too old to run in this process."""


class OwnSnapshot(NamedTuple):
    """A participant's own part of an epoch. Messages in flight are not included, since the turn log has them."""

    snapshot: LocalSnapshot
    unrouted: tuple[Delivery, ...]
    keys: KeyTable
    hosts: list[AgentHost]
    notes: ShardNotes
    asleep: dict[str, AgentSnapshot]
    filed: SleeperIndex
    backlog: Backlog


class EpochLoader:
    """Executes restore and resume commands, one at a time."""

    def __init__(
        self,
        *,
        store: ObjectStore,
        keys: ClusterKeys,
        cluster: ClusterName,
        participant: ParticipantId,
        allow_cloudpickle: bool,
        clock: Clock,
        host_of: Callable[[str], AgentHost],
        fresh: Callable[[AgentHost, int], None],
        make: Callable[..., AgentHost] | None = None,
        sleeps: bool = False,
        new_scratch: NewScratch = ScratchFile,
        covers: Callable[[str], bool] = lambda _: True,
        digests: InputDigests = digests_as_sent,
        limits: EncodingLimits = PRODUCTION,
        wall_seconds: Callable[[], int] = lambda: int(time.time()),
        run: Callable[[Callable[[], Any]], Awaitable[Any]] = in_thread,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        begin: Callable[[Coroutine[Any, Any, Any]], asyncio.Future[Any]] | None = asyncio.ensure_future,
    ) -> None:
        """Set up.

        Args:
            store: The cluster's store.
            keys: Verify the manifest's signature before anything is unpickled.
            cluster: The cluster's name.
            participant: This participant.
            allow_cloudpickle: The participant's setting.
            clock: The participant's clock.
            host_of: Returns the host of an agent that is placed here, and makes it if there is none. Raises
                `RecoveryError` if the agent's kind is not known here.
            fresh: Resets an agent to its initial state. Called with its host and the current time.
            make: See `Program.make`. None if no shards are placed here.
            sleeps: Whether idle on-demand agents are left unloaded.
            new_scratch: Creates the scratch files for local copies of sleeper files.
            covers: Whether the local effect ledger has all steps of the named ledger.
            digests: Computes the digests that identify duplicate external input.
            limits: The sizes in which the key table is written.
            wall_seconds: Returns the seconds since 1970.
            run: Runs blocking work on the store, in a thread.
            sleep: Waits for the given number of seconds.
            begin: Starts background work. With None, all work runs sequentially.
        """
        self._store = store
        self._sources = SourceReader(
            store=store,
            keys=keys,
            participant=participant,
            allow_cloudpickle=allow_cloudpickle,
            sleeps=sleeps,
            new_scratch=new_scratch,
            digests=digests,
            limits=limits,
            wall_seconds=wall_seconds,
        )
        self._cluster = cluster
        self.digests = digests
        self._participant = participant
        self._allow_cloudpickle = allow_cloudpickle
        self._clock = clock
        self._host_of = host_of
        self._fresh = fresh
        self._make = make
        self._sleeps = sleeps
        self._covers = covers
        self._run = run
        self._sleep = sleep
        self._begin = begin
        self.migrates = True
        """See `AgentHost.load`. False while a turn log is replayed."""
        self.state_bytes = 0
        """Total state size of the local snapshots that were loaded last."""
        self.damaged: list[str] = []
        """Sleeping agents of the last restore whose state cannot be read."""

    async def load(self, command: Restore) -> Loaded:
        """Load the agents that are placed here from the order's epoch.

        Raises:
            ObjectCorrupt: An object is damaged or missing.
            RecoveryError: The code is incompatible with the saved state.
            StoreError: The store does not answer.
        """
        with collector_off():
            return await self._load(command, await self._retried(lambda: self._sources.of_restore(command)))

    async def load_suspended(self, command: Resume) -> Loaded:
        """Load suspended agents. Raises as `load`."""
        if not command.part.snapshot:
            return self._undeclared(command)
        with collector_off():
            return await self._load(
                _as_restore(command), await self._retried(lambda: self._sources.of_suspended(command))
            )

    def load_suspended_now(self, command: Resume, ledger: str) -> Loaded:
        """Blocking `load_suspended`, for turn log replay. `ledger` is the effect ledger that the agents then used."""
        if not command.part.snapshot:
            return self._undeclared(command)
        sources = self._sources.of_suspended(command)
        reader = ChunkReader(self._store)
        restore = _as_restore(command)
        hosts = {agent: self._host_of(agent) for agent in command.agents}
        asleep, filed = self._sleepers(sources, restore)
        if ledger and not self._covers(ledger):
            filed.add_ledger(ledger, command.shards)
            asleep = {agent: with_ledgers(record, (ledger,)) for agent, record in asleep.items()}
        batches = list(_batches(sources, asleep))
        for number, batch in enumerate(batches):
            for (source, snapshot), saved in zip(batch, _read_batch(batches, number, reader), strict=True):
                hosts[snapshot.id] = hosts.get(snapshot.id) or self._on_demand(snapshot)
                self._load_one(hosts[snapshot.id], source, snapshot, saved, sources, restore)
                if ledger and not self._covers(ledger):
                    hosts[snapshot.id].add_unreachable_ledgers((ledger,))
        notes = self._notes(sources)
        self._note(notes, ledger or NONE, command.shards)
        sources.backlog.give_to(hosts.values())
        return Loaded(
            list(hosts.values()),
            "",
            tuple(sources.unrouted),
            None,
            sources.keys,
            notes,
            asleep,
            filed,
            sources.backlog,
        )

    async def _load(self, command: Restore, sources: Sources) -> Loaded:
        state = StateHash()
        self.state_bytes = sum(local.state_bytes for local in sources.snapshots.values())
        renames = sources.renames
        hosts = {
            agent: self._host_of(renames.get(agent, agent))
            for agents in sources.plan.agents.values()
            for agent in agents
        }
        # A fresh agent may have a name that another agent had in the epoch, before that one was renamed.
        fresh = [self._host_of(agent) for agent in sources.plan.fresh]
        reader = ChunkReader(self._store)
        asleep, filed = self._sleepers(sources, command)
        if sources.manifest is not None:
            named = [row.snapshot for row in sources.manifest.members if row.participant in sources.plan.shards]
            await self._check_sleepers(asleep, filed, named, command)
        carried_samples = await self._try_samples(asleep, filed, reader, sources.allowed)
        batches = list(_batches(sources, asleep))
        prefetch: asyncio.Future[list[SavedAgent]] | None = None
        try:
            for number, batch in enumerate(batches):
                saved = await (prefetch or self._retried(partial(_read_batch, batches, number, reader)))
                prefetch = None
                if self._begin is not None and number + 1 < len(batches):
                    # A thread reads the next batch while the event loop loads this one.
                    prefetch = self._begin(self._retried(partial(_read_batch, batches, number + 1, reader)))
                    prefetch.add_done_callback(_retrieve)
                for (source, snapshot), part in zip(batch, saved, strict=True):
                    hosts[snapshot.id] = hosts.get(snapshot.id) or self._on_demand(snapshot)
                    await decode_ahead(hosts[snapshot.id], part, snapshot.state_version, sources.allowed, self._sleep)
                    self._load_one(hosts[snapshot.id], source, snapshot, part, sources, command)
                    state.agent(snapshot, sources.in_flight.get(snapshot.id, ()))
                    await self._sleep(0)
        finally:
            if prefetch is not None:
                prefetch.cancel()
        for host in fresh:
            # The epoch may be older than the agent, and the agent may have been renamed since. It does the same work
            # again, so it needs the positions of its first name.
            host.set_lineage(command.ancestry.first_name(host.id))
            self._tag_former_hosts(host, command)
            self._fresh(host, self._clock.now())
            state.fresh(host.id)
        ordered = sorted((*hosts.values(), *fresh), key=lambda host: host.id)
        sources.backlog.give_to(ordered)
        mine = sources.snapshots.get(self._participant)
        position = None if mine is None else mine.input_position or 0
        return Loaded(
            ordered,
            state.digest(),
            tuple(sources.unrouted),
            position,
            sources.keys,
            self._notes(sources),
            asleep,
            filed,
            sources.backlog,
            carried_samples,
        )

    def _sleepers(self, sources: Sources, command: Restore) -> tuple[dict[str, AgentSnapshot], SleeperIndex]:
        """See `Loaded.asleep` and `Loaded.filed`. They get the effect ledgers that `_load_one` would give them."""
        asleep: dict[str, AgentSnapshot] = {}
        filed = SleeperIndex()
        for source, shards in sources.plan.shards.items():
            cut = self._clock.now() - command.elapsed_ns - sources.older.get(source, 0)
            asleep |= self._idle_agents(
                sources.snapshots[source], sources.filed[source], shards, cut, sources.need_ledger
            )
            filed.extend(sources.filed[source])
        for agent in sources.in_flight:
            asleep.pop(agent, None)
        for stay in sources.stays:
            if stay.shards and not self._covers(name := unnamed(stay.host, 0)):
                asleep |= {
                    agent: with_ledgers(record, (name,)) for agent, record in asleep.items() if agent in stay.shards
                }
                filed.add_ledger(name, stay.shards)
        return asleep, filed

    def _idle_agents(
        self,
        part: LocalSnapshot,
        filed: SleeperIndex,
        shards: Shards,
        cut: int,
        need_ledger: Iterable[str] | None = None,
    ) -> dict[str, AgentSnapshot]:
        """The agents of these shards that stay asleep. `cut` is the instant of the cut in this driver's time.

        The records in `filed` receive the same timer and ledger adjustments.
        """
        source_ledger = part.ledger or unnamed(part.participant, part.session)
        covered = self._covers(source_ledger)
        needing = None if need_ledger is None else frozenset(need_ledger)
        filed.restored(cut - (part.clock or 0), self._covers)
        if not covered and needing is None:
            filed.add_ledger(source_ledger, shards)
        asleep: dict[str, AgentSnapshot] = {}
        if not self._sleeps:
            return asleep
        for agent in part.agents:
            if agent.id in shards and was_quiet(agent):
                record = msgspec.structs.replace(
                    agent,
                    timers_at=cut - part.timers_age(agent) if agent.timers_count or agent.waits else None,
                    ledgers=agent.ledgers and tuple(name for name in agent.ledgers if not self._covers(name)),
                )
                unreachable = not covered and (needing is None or agent.id in needing)
                asleep[agent.id] = with_ledgers(record, (source_ledger,)) if unreachable else record
        return asleep

    async def _check_sleepers(
        self, asleep: Mapping[str, AgentSnapshot], filed: SleeperIndex, named: list[str], command: Restore | None
    ) -> None:
        """Refuse an epoch with damage in sleeping agents, if a recent one is free of it."""
        self.damaged = []
        if not asleep and not filed:
            return
        end = cache(lambda: self._clock.now() + SLEEPERS_CHECK_NS)  # it counts from when the first packs are read
        damage = await self._retried(
            lambda: find_damage(
                self._store,
                asleep.values(),
                named,
                lambda: self._clock.now() < end(),
                filed=filed.records(),
                filed_packs=filed.packs(),
            )
        )
        if damage.agents:
            epoch, ancestry = (None, None) if command is None else (command.epoch, command.ancestry)
            if older := await self._retried(lambda: epoch_without(self._store, damage, epoch, ancestry)):
                raise damage.error(older)
            log.error(
                "%s. Every recent epoch has this damage, so the other agents will continue: see `cleancut store check`",
                damage,
            )
            self.damaged = sorted(damage.agents)

    async def _try_samples(
        self,
        asleep: Mapping[str, AgentSnapshot],
        filed: SleeperIndex,
        reader: ChunkReader,
        allowed: PickleAllowed | None,
    ) -> list[AgentHost]:
        """Load sample sleeping agents to detect incompatible code early. Returns `Loaded.carried_samples`."""
        carried = []
        for record in samples(chain(filed.samples(), asleep.values())):
            try:
                (saved,) = await self._retried(partial(_read_batch, [[("", record)]], 0, reader))
            except ObjectCorrupt, ObjectMissing:
                self.damaged.append(record.id)
                continue
            host = waking(self._on_demand(record), record)
            await decode_ahead(host, saved, record.state_version, allowed, self._sleep)
            load_stored(host, saved, allowed)
            if not host.lacks_code:
                start_schedules.warn_if_outdated(host)
            if host.carried_state is not None:
                carried.append(host)
        return carried

    def waker(self) -> Callable[[AgentHost], None]:
        """See `ReplayedShards.load`."""
        read = partial(joined, ChunkReader(self._store))
        allowed = allow_own_pickle() if self._allow_cloudpickle else None
        return lambda host: load_stored(
            host, read_agent(cast("AgentSnapshot", host.stored_snapshot), read), allowed, migrate=False
        )

    def _undeclared(self, command: Resume) -> Loaded:
        hosts = [self._host_of(agent) for agent in command.agents]
        for host in hosts:
            # `fresh` is for agents that may have begun before. These have not, so no step of theirs is in doubt.
            self._fresh(host, self._clock.now())
            host.unreachable_ledgers = {}
            host.mailbox.clear()
            host.start_fresh(identity_of(command.ancestry, self._cluster))
        return Loaded(hosts, "", (), None, KeyTable(), ShardNotes(), {}, SleeperIndex(), Backlog())

    def _on_demand(self, snapshot: AgentSnapshot) -> AgentHost:
        assert self._make is not None, "shards are placed on those who host their kind"
        host = self._make(snapshot.id, new=snapshot.state_version == NO_STATE)
        return forgotten_host(host.id, host.registry, host.state.clock) if is_forgotten(snapshot) else host

    def _notes(self, sources: Sources) -> ShardNotes:
        """Build the metadata of the loaded shards, tagged with the same effect ledgers that their agents would get."""
        notes = ShardNotes()
        for source, shards in sources.plan.shards.items():
            self._carry_notes(notes, sources.snapshots[source], shards, sources.need_ledger)
        self._note(notes, unnamed(self._participant, 0), sources.plan.fresh_shards)
        for stay in sources.stays:
            self._note(notes, unnamed(stay.host, 0), stay.shards)
        return notes

    def _carry_notes(
        self, notes: ShardNotes, part: LocalSnapshot, shards: Shards, need_ledger: Iterable[str] | None = None
    ) -> None:
        for note, about in (part.shard_notes or {}).items():
            self._note(notes, note, about & shards)
        if need_ledger is not None:
            # A rollback has undone the beginning of these agents, and they have not begun again.
            shards &= Shards.around({*need_ledger}.difference(agent.id for agent in part.agents))
        self._note(notes, part.ledger or unnamed(part.participant, part.session), shards)

    def _note(self, notes: ShardNotes, note: str, shards: Shards) -> None:
        if shards and (note == RENEWED or not self._covers(note)):
            notes.add(note, shards)

    async def load_own(self, named: str, *, clock: int | None = None, elapsed_ns: int) -> OwnSnapshot:
        """Load the agents here from a local snapshot of this participant, as they were at the cut.

        Args:
            named: Digest of the local snapshot.
            clock: `LocalSnapshot.clock` at the cut, if the snapshot was written for an earlier one.
            elapsed_ns: Time since the cut.

        Raises:
            ObjectCorrupt: An object is damaged.
            ObjectMissing: An object is missing.
            RecoveryError: The code is incompatible with the saved state.
            StoreError: The store does not answer.
        """
        cut = self._clock.now() - elapsed_ns
        with collector_off():
            own = await self._retried(lambda: self._read_own(self._sources.snapshot(named)))
        if clock is not None:
            own = own._replace(snapshot=msgspec.structs.replace(own.snapshot, clock=clock))
        allowed = allow_own_pickle() if self._allow_cloudpickle else None
        reader = ChunkReader(self._store)
        shards = own.snapshot.shards or NO_SHARDS
        self._carry_notes(own.notes, own.snapshot, shards)
        with collector_off():
            own.asleep.update(self._idle_agents(own.snapshot, own.filed, shards, cut))
        await self._check_sleepers(own.asleep, own.filed, [named], None)
        await self._try_samples(own.asleep, own.filed, reader, allowed)
        agents = [(str(self._participant), agent) for agent in own.snapshot.agents if agent.id not in own.asleep]
        batches = [agents[start : start + BATCH_AGENTS] for start in range(0, len(agents), BATCH_AGENTS)]
        for number, batch in enumerate(batches):
            saved = await self._retried(partial(_read_batch, batches, number, reader))
            for (_, snapshot), part in zip(batch, saved, strict=True):
                host = self._on_demand(snapshot) if snapshot.id in shards else self._host_of(snapshot.id)
                own.hosts.append(host)
                host.set_lineage(snapshot.was or snapshot.id)
                self._tag_ledgers(host, own.snapshot, snapshot)
                await decode_ahead(host, part, snapshot.state_version, allowed, self._sleep)
                age = elapsed_ns + own.snapshot.timers_age(snapshot)
                host.load(
                    part.fields,
                    state_version=snapshot.state_version,
                    mailbox=part.mailbox,
                    timers=[(left - age, data) for left, data in part.timers],
                    outputs=part.outputs,
                    journal=part.journal,
                    questions=[_aged(question, age) for question in part.questions],
                    unconfirmed=True,
                    letters=part.letters,
                    files=snapshot.files,
                    past=snapshot.past,
                    stop_cause=snapshot.stop_cause,
                    dead=snapshot.dead,
                    now=self._clock.now(),
                    allowed=allowed,
                    migrate=self.migrates,
                )
                note_loaded(host, snapshot, part.fields)
            await self._sleep(0)
        own.backlog.give_to(own.hosts)
        return own

    def _read_own(self, snapshot: LocalSnapshot) -> OwnSnapshot:
        snapshot, filed = self._sources.with_sleepers(snapshot, snapshot.shards or NO_SHARDS)
        share = Share({agent.id for agent in snapshot.agents}, snapshot.shards or NO_SHARDS, is_own=True)
        snapshot, keys = self._sources.with_keys(snapshot, filed, share)
        reader = ChunkReader(self._store).expect(snapshot.unrouted)
        name = f"unrouted messages of {self._participant}"
        held = split_envelopes(joined(reader, snapshot.unrouted), name)
        return OwnSnapshot(
            snapshot,
            tuple((decode_envelope(data, name), data) for data in held),
            keys,
            [],
            ShardNotes(),
            {},
            filed,
            read_backlog(snapshot, reader, snapshot.shards or NO_SHARDS),
        )

    def _load_one(
        self,
        host: AgentHost,
        source: str,
        snapshot: AgentSnapshot,
        saved: SavedAgent,
        sources: Sources,
        command: Restore,
    ) -> None:
        in_flight = sources.in_flight.get(snapshot.id, [])
        renames = sources.renames
        mailbox = saved.mailbox
        letters = saved.letters
        elapsed_ns = command.elapsed_ns + sources.older.get(source, 0) + sources.snapshots[source].timers_age(snapshot)
        timers = [(left - elapsed_ns, data) for left, data in saved.timers]
        if renames:
            where = f"messages of {snapshot.id}"
            mailbox = [renamed_bytes(data, renames, where) for data in mailbox]
            timers = [(left, renamed_bytes(data, renames, where)) for left, data in timers]
            letters = [
                msgspec.structs.replace(
                    letter,
                    message=renamed_envelope(letter.message, renames),
                    steps=renamed_calls(letter.steps, renames),
                )
                for letter in letters
            ]
        host.set_lineage(snapshot.was or snapshot.id)
        part = sources.snapshots[source]
        if sources.need_ledger is not None and snapshot.id not in sources.need_ledger:
            part = msgspec.structs.replace(part, ledger=NONE)
        self._tag_ledgers(host, part, snapshot)
        if host.on_demand:
            stays = (unnamed(stay.host, 0) for stay in sources.stays if host.id in stay.shards)
            host.add_unreachable_ledgers(name for name in stays if not self._covers(name))
        self._tag_former_hosts(host, command)
        host.load(
            saved.fields,
            state_version=snapshot.state_version,
            mailbox=mailbox,
            timers=timers,
            outputs=saved.outputs,
            journal=renamed_calls(saved.journal, renames),
            questions=[_aged(question, elapsed_ns) for question in saved.questions],
            unconfirmed=True,
            letters=letters,
            files=snapshot.files,
            past=snapshot.past,
            stop_cause=snapshot.stop_cause,
            dead=snapshot.dead,
            now=self._clock.now(),
            allowed=sources.allowed,
            migrate=self.migrates,
        )
        note_loaded(host, snapshot, saved.fields)
        restoration = Restoration(
            epoch=command.epoch,
            incarnation=command.incarnation,
            host=sources.snapshots[source].participant,
            session=sources.session,
            running=snapshot.running,
            waiting=snapshot.mailbox_count,
            in_flight=len(in_flight),
            timers=sum(left > 0 for left, _ in timers),
            overdue=sum(left <= 0 for left, _ in timers),
            was=snapshot.id if host.id != snapshot.id else "",
        )
        host.finish_restore(identity_of(command.ancestry, self._cluster), restoration, in_flight)

    def _tag_ledgers(self, host: AgentHost, part: LocalSnapshot, snapshot: AgentSnapshot) -> None:
        """Tag the agent with the unreachable effect ledgers that may hold its steps."""
        source_ledger = part.ledger or unnamed(part.participant, part.session)
        host.add_unreachable_ledgers(name for name in (*snapshot.ledgers, source_ledger) if not self._covers(name))

    def _tag_former_hosts(self, host: AgentHost, command: Restore) -> None:
        """Tag the agent with the effect ledgers of former hosts that no epoch records."""
        names = (unnamed(participant, 0) for participant, agents in command.elsewhere.items() if host.id in agents)
        host.add_unreachable_ledgers(name for name in names if not self._covers(name))

    # --- in threads ---------------------------------------------------------------------------------------------------

    async def _retried[T](self, work: Callable[[], T]) -> T:
        """Run work in a thread. While the store does not answer, try again."""
        backoff = JitteredBackoff(first=0.05, most=1.0)
        give_up = self._clock.now() + RESTORE_RETRY_NS
        while True:
            try:
                return cast("T", await self._run(work))
            except ObjectCorrupt, ObjectMissing:
                raise
            except StoreError:
                if self._clock.now() >= give_up:
                    raise
                await self._sleep(backoff.next())


def _as_restore(command: Resume) -> Restore:
    """Express a resume command as a restore of only these agents from their last epoch."""
    return Restore(
        term=command.term,
        session=command.session,
        incarnation=command.incarnation,
        epoch=command.part.epoch,
        manifest="",
        newest_epoch=command.part.epoch,
        elapsed_ns=command.elapsed_ns,
        version=0,
        members=(),
        ancestry=command.ancestry,
    )


def _aged(question: OpenQuestion, elapsed_ns: int) -> OpenQuestion:
    """Subtract the time since the cut from a question's timeout, which, like a timer, keeps running during downtime."""
    if question.left_ns < 0:
        return question
    return msgspec.structs.replace(question, left_ns=max(0, question.left_ns - elapsed_ns))


def failure_kind(error: Exception) -> str:
    """The kind of `RestoreFailed` for an error."""
    if isinstance(error, ObjectCorrupt | ObjectMissing):
        return "corrupt"
    return "store" if isinstance(error, StoreError) else "unfit"


def _retrieve(ahead: asyncio.Future[Any]) -> None:
    """Mark the error as seen. If loading has failed before, nobody waits for this result."""
    if not ahead.cancelled():
        ahead.exception()


def _with_shards(sources: Sources, asleep: Mapping[str, AgentSnapshot]) -> dict[str, tuple[str, ...]]:
    """`Plan.agents`, with the agents of the plan's shards that are awake."""
    by_source = dict(sources.plan.agents)
    for source, shards in sources.plan.shards.items():
        on_demand = (
            agent.id for agent in sources.snapshots[source].agents if agent.id not in asleep and agent.id in shards
        )
        by_source[source] = (*by_source.get(source, ()), *on_demand)
    return by_source


def _batches(sources: Sources, asleep: Mapping[str, AgentSnapshot]) -> Iterator[Batch]:
    batch: Batch = []
    size = 0
    for source, agents in _with_shards(sources, asleep).items():
        if not agents:
            continue
        known: Mapping[str, AgentSnapshot] = {agent.id: agent for agent in sources.snapshots[source].agents}
        for agent in agents:
            snapshot = known.get(agent)
            if snapshot is None:
                raise RecoveryError(
                    f"the local snapshot of {source} does not hold agent {agent}, which its manifest names"
                )
            batch.append((source, snapshot))
            size += sum(ref.bytes for field in snapshot.fields for segment in field.segments for ref in segment)
            if len(batch) == BATCH_AGENTS or size >= BATCH_BYTES:
                yield batch
                batch = []
                size = 0
    if batch:
        yield batch


def _read_batch(batches: Sequence[Batch], number: int, reader: ChunkReader) -> list[SavedAgent]:
    """Read one batch of agents. Runs in a thread."""

    def refs(start: int, end: int) -> Iterator[ChunkRef]:
        return (ref for index in range(start, end) for _, snapshot in batches[index] for ref in loaded_refs(snapshot))

    reader.expect(refs(number, number + 1), refs(number + 1, len(batches)))
    return [read_agent(snapshot, partial(joined, reader)) for _, snapshot in batches[number]]
