"""A participant's write-ahead log of turns (`durability="turn"`), and crash recovery from it.

The log's *base* is the state on which it is replayed: the last committed epoch, or freshly started agents. A *lineage*
(``line``) is a series of sessions that continue one another from the same log.

The protocol state machine holds back frames and acknowledgements (`participant.machine.peers`) until the log covers
them. In each event loop iteration:
    1. Agents' turns run.
    2. `tick` numbers what they sent, writes their records as one batch, and gives the machine the last record's number.
    3. Once that record is durable, frames, acknowledgements and outputs are released.

After a crash, `recover` runs before the participant registers:
    1. It takes over the folder, so that a frozen older process can no longer acknowledge anything.
    2. It loads the base (`participant.runtime.persistence.disk.turn_base`) and replays the log. The coordinators then
       decide whether the session continues. If the log is damaged, the participant registers without it, and the whole
       cluster rolls back to an epoch. If it is intact but the code is incompatible, it is left untouched, and the
       coordinators refuse the participant for as long as the log is needed.

An epoch's local snapshot is reported only once the log has everything up to its cut, and all recorded channel state,
because senders discard items once a committed epoch contains them.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec

from participant.agents.hosting.host import AgentHost, decode_envelope
from participant.logs.parts import PartName
from participant.logs.segment import CorruptLog
from participant.logs.turns.records import (
    ArrivedRecord,
    BegunRecord,
    DecidedRecord,
    DiscardedRecord,
    ForgottenRecord,
    OvertakingRecord,
    ResumedRecord,
    ShardsRecord,
    UndeliveredRecord,
    WokenRecord,
    history_in,
)
from participant.logs.turns.replay import BrokenLog, Replayed, state_versions
from participant.logs.turns.shards import ReplayedShards
from participant.machine.peers import ResumedStreams
from participant.runtime.base.part import Part
from participant.runtime.execution.turn_log.file import TurnLogFile
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.turn_base import (
    BASE_NAME,
    TURNS_FORMAT,
    Outline,
    Recovered,
    TurnBase,
    read_base,
    write_base,
)
from participant.snapshots.keys.table import KeyTable
from participant.snapshots.sleepers import with_ledgers
from protocol.calls import READ_TYPE
from protocol.channels.items import encode_message_item
from protocol.channels.resumption import GIVE_UP_LOG, Resumption, UnfitLog
from protocol.control.alerts import one_line
from protocol.epochs.journal import STATUS, FinishedStep, for_history
from protocol.errors import FencedError, ObjectCorrupt, ObjectMissing, RecoveryError, SnapshotError, StoreError
from protocol.ids import AgentId, ClusterIdentity, ParticipantId
from protocol.limits import MIB, REASON_CHARS_MAX
from protocol.outputs.output import Output
from protocol.shards import NO_SHARDS, Shards
from protocol.system.failpoints import fp
from protocol.system.uptime import Clocks, read_clocks

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

    from participant.agents.failures.policies import RetryAfter, Stopped
    from participant.logs.turns.writer import Committed
    from participant.machine.events import ChangeShards, Delivery, LogReceived, LogSent, Positions
    from participant.machine.machine import ParticipantMachine
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.persistence.disk.log import Log
    from participant.runtime.persistence.epochs.loader import EpochLoader, Loaded
    from participant.runtime.shared.observer import TurnLogObserver
    from participant.state.encoding.serializers import PickleAllowed
    from protocol.control.messages import Restore, Resume
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter
    from protocol.epochs.manifest import StopCause

log = logging.getLogger("cleancut.participant.turns")

WANTS_EPOCH_BYTES: Final = 256 * MIB
"""A log that has grown this much since its base requests an epoch, regardless of the settings."""
_CHECKPOINTS_NAME: Final = "checkpoint"
"""Versions before 0.3 kept checkpoints in this folder. They are redundant with the log."""


class _Cut(NamedTuple):
    """The log's state at an epoch's cut. It becomes the base if the epoch commits."""

    position: int
    clocks: Clocks
    lines: dict[str, int]
    snapshot: str
    agents: tuple[str, ...]
    resumed: str
    closed: Shards
    logged_bytes: int
    repeated: Positions | None = None


class TurnLogListener(Protocol):
    """Notified of the log's progress. Called on the event loop; must not block."""

    def turns_durable(self, number: int) -> None:
        """The log is durable up to this number."""
        ...

    def turns_failed(self, error: SnapshotError) -> None:
        """The participant must stop: the log has failed permanently, or another process has taken it over."""
        ...

    def epoch_wanted(self, reason: str) -> None:
        """Request an epoch, so that the log can be truncated."""
        ...


class TurnLog(Part):
    """The turn log of one participant, and its base."""

    def __init__(
        self,
        folder: LocalFolder,
        log: Log,
        *,
        cluster: str,
        participant: str,
        listener: TurnLogListener,
        tasks: TaskSet,
        outline: Outline | None = None,
        ledger: Callable[[], str] = str,
        wants_epoch_bytes: int = 0,
        observer: TurnLogObserver | None = None,
        clocks: Callable[[], Clocks] | None = None,
    ) -> None:
        self._observer = observer
        self._read_clocks = clocks or read_clocks
        """Measures the time between a record and its replay. A test cluster has its own."""
        self._outline = outline
        self.ledger = ledger
        """Returns the name of the effect ledger in use."""
        self._wants_epoch_bytes = min(wants_epoch_bytes or WANTS_EPOCH_BYTES, WANTS_EPOCH_BYTES)
        self._folder = folder
        self._cluster = cluster
        self._participant = participant
        self._listener = listener
        self._tasks = tasks
        self._log = log.turns
        log.has_turns = True
        self._log.on_durable = self._durable
        self._log.on_failure = listener.turns_failed
        self._logger = TurnLogFile(self._log, clocks)
        self._base: TurnBase | None = None
        self.base_epoch = 0
        """The epoch of the base that this process has written last."""
        self._writer_id: WriterId | None = None
        self._agents: tuple[str, ...] = ()
        self._resumed = ""
        """The ticket that identifies the latest handover of agents to this participant."""
        self._resume_received_at: Clocks | None = None
        self._closed = NO_SHARDS
        self._writing = asyncio.Lock()
        self.agents_modified = False
        """Whether recovery has started to modify agents. If it then fails, their state is invalid."""
        self.given_up = os.environ.get(GIVE_UP_LOG, "").strip()
        """The lineage whose log an operator has chosen to discard."""
        self.incompatible: UnfitLog | None = None
        """Set if `recover` found an intact log that this code cannot replay."""
        self._beginning: asyncio.Task[None] | None = None
        """The task that writes the start record and the base. Nothing else is written until it finishes."""
        self._has_discarded = False
        self._discarded_base: TurnBase | None = None
        self._active = False
        """Whether turns are being logged. Anything that happens otherwise is discarded."""
        self._lines: dict[str, int] = {}
        self._acknowledged: dict[str, int] = {}
        self._cuts: dict[int, _Cut] = {}
        self._outputs: list[tuple[int, int]] = []
        """Numbers of records, each with the newest output that the log covers up to there."""
        self._changed: dict[str, int] = {}
        """Agent -> a record that covers its last commit, while that record is not durable."""
        self._asked = -1, 0
        """The base position and the number of size doublings at the last epoch request."""
        self._newest = 0
        """The newest output in `_outputs` so far."""
        self._has_checkpoints = folder.has(_CHECKPOINTS_NAME)
        self.loaded_bytes = 0
        """The size of the state on which the log was replayed."""
        self._base_bytes = 0
        """`TurnLogFile.logged_bytes` at the base."""
        self.history: tuple[str, list[bytes]] | None = None
        """After a replay, the log's cluster identity and its turn history records since the base."""

    # --- recovery -----------------------------------------------------------------------------------------------------

    async def recover(
        self,
        host_of: Callable[[str], AgentHost],
        *,
        loader: EpochLoader,
        make: Callable[[str], AgentHost],
        load: Callable[[Restore], Awaitable[Loaded]],
        start_fresh: Callable[[AgentHost, ClusterIdentity, int], None],
        covers: Callable[[str], bool] = lambda _: True,
        allowed: PickleAllowed | None,
        now: Callable[[], int],
    ) -> Recovered | None:
        """Replay the log onto the agents. Return None if there is no usable log; their state is then invalid.

        The log says which agents are here, since some may have come to this participant or left it.

        Raises:
            StoreError: Store or disk do not work, or the log belongs to another participant.
            FencedError: A newer process of the participant has the folder.
        """
        base = None
        loader.migrates = False
        try:
            base = await asyncio.to_thread(read_base, self._folder)
            if base is not None:
                self._check(base)
            if base is None or base.left:
                self._base = base
                self._nothing_recovered()
                return None
            # A newer process may have died before writing its own base. It has then logged nothing.
            writer = WriterId(base.incarnation, base.session)
            highest = await asyncio.to_thread(self._folder.highest)
            writer = max(writer, highest or writer)
            await self._log.log.begin(writer)
            self.agents_modified = True
            # Reread it: until the takeover above, the previous writer could commit an epoch and truncate the log.
            if getattr(self._folder, "in_database", False):
                base = await asyncio.to_thread(read_base, self._folder) or base
            else:
                latest = read_base(self._folder)  # a small file that was just read needs no thread
                if latest is not None and not latest.left:
                    base = latest

            if self.given_up == str(base.line):
                raise BrokenLog(f"{GIVE_UP_LOG} is set to discard it")

            hosts = {agent: host_of(agent) for agent in base.agents}
            cluster = ClusterIdentity(base.identity or base.cluster)
            shards = ReplayedShards(
                make=make, load=loader.waker(), cluster=cluster, closed=base.closed, digests=loader.digests
            )
            recovered = await self._replay(base, hosts, shards, loader, load, start_fresh, allowed, now)
            hosts = {host.id: host for host in recovered.hosts}
            for name in base.ledgers:
                if not covers(name):
                    shards.notes.add(name, shards.held)
                    shards.filed.add_ledger(name, shards.held)
                    shards.asleep = {agent: with_ledgers(record, (name,)) for agent, record in shards.asleep.items()}
            if self._observer is not None:
                # Tell the observer before the claim. If the process dies during the claim, the next one already reads
                # what it has written.
                self._observer.log_recovered(recovered, hosts.values(), self._logger.position)
            for host in hosts.values():
                host.add_unreachable_ledgers(name for name in base.ledgers if not covers(name))
            # Fence any older writer before peers learn where the log ends.
            await self._logger.claim(writer, hosts.values())
        except (CorruptLog, ObjectCorrupt, ObjectMissing, RecoveryError) as error:
            if self.agents_modified:
                # A newer process may have restarted the log since its base was read. That log must not be discarded.
                await asyncio.to_thread(self._folder.check)
            lacks_epoch = isinstance(error, _DamagedEpoch)
            if base is not None and self.agents_modified and _is_incompatibility(error):
                resumption = Resumption(session=base.session, line=base.line, incarnation=base.incarnation)
                self._base = base
                self.incompatible = UnfitLog(resumption, one_line(str(error), REASON_CHARS_MAX), lacks_epoch)
                return None
            log.error(  # noqa: TRY400 - a traceback adds nothing
                "%s: the turn log is unusable, so the cluster rolls back to an epoch unless that log was obsolete: %s",
                self._participant,
                error,
            )
            await asyncio.to_thread(self._discard)
            self._has_discarded = True
            self._discarded_base = base
            self._nothing_recovered()
            return None
        finally:
            loader.migrates = True
        if self._observer is not None:
            self._observer.log_claimed(self._logger.position)
        return recovered

    def _nothing_recovered(self) -> None:
        if self._observer is not None:
            self._observer.log_recovered(None, (), 0)

    def _check(self, base: TurnBase) -> None:
        if (base.cluster, base.participant) != (self._cluster, self._participant):
            raise RecoveryError(f"{self._folder.path} belongs to {base.participant} in cluster {base.cluster}")

    async def _replay(
        self,
        base: TurnBase,
        hosts: dict[str, AgentHost],
        shards: ReplayedShards,
        loader: EpochLoader,
        load: Callable[[Restore], Awaitable[Loaded]],
        start_fresh: Callable[[AgentHost, ClusterIdentity, int], None],
        allowed: PickleAllowed | None,
        now: Callable[[], int],
    ) -> Recovered:
        elapsed_ns = self._read_clocks().since(base.clocks)
        sent: dict[str, int] = {}
        received: dict[str, int] = {}
        unrouted: Iterable[Delivery] = ()
        input_position = base.input_from
        keys = KeyTable()
        if base.snapshot:
            clock = None if base.repeated is None else base.repeated.clock
            with _loading_epoch():
                own = await loader.load_own(base.snapshot, clock=clock, elapsed_ns=elapsed_ns)
            self.loaded_bytes = own.snapshot.state_bytes
            snapshot = own.snapshot
            unrouted = own.unrouted
            keys = own.keys
            sent = {channel.target: channel.sent for channel in snapshot.outgoing}
            received = {channel.source: channel.received for channel in snapshot.incoming}
            if base.repeated is not None:
                sent = dict(base.repeated.sent)
                received = dict(base.repeated.received)
            input_position = snapshot.input_position or 0
            hosts.update((host.id, host) for host in own.hosts)
            shards.held = snapshot.shards or NO_SHARDS
            shards.notes = own.notes
            shards.asleep = own.asleep
            shards.filed = own.filed
            shards.backlog = own.backlog
        elif base.order is not None:
            restore = msgspec.structs.replace(base.order, elapsed_ns=base.order.elapsed_ns + elapsed_ns)
            with _loading_epoch():
                loaded = await load(restore)
            unrouted = loaded.unrouted
            keys = loaded.keys
            hosts.update((host.id, host) for host in loaded.hosts)
            shards.notes = loaded.notes
            shards.asleep = loaded.asleep
            shards.filed = loaded.filed
            shards.backlog = loaded.backlog
        else:
            for host in hosts.values():
                host.set_lineage(base.was.get(host.id, host.id))
                cluster = ClusterIdentity(base.identity or base.cluster)
                start_fresh(host, cluster, base.fresh_of.get(host.id, base.fresh))
        self._resumed = base.resumed

        def load_resumed(record: ArrivedRecord, arrived_at: Clocks) -> tuple[list[AgentHost], list[bytes], KeyTable]:
            resume = record.order
            aged = msgspec.structs.replace(resume, elapsed_ns=resume.elapsed_ns + self._read_clocks().since(arrived_at))
            arrived = loader.load_suspended_now(aged, record.ledger)
            shards.notes.extend(arrived.notes.all)
            shards.asleep |= arrived.asleep
            shards.filed.extend(arrived.filed)
            shards.backlog.extend(arrived.backlog)
            self._resumed = resume.ticket
            return arrived.hosts, [data for _, data in arrived.unrouted], arrived.keys

        if base.format > TURNS_FORMAT:
            raise RecoveryError(f"its turns have format {base.format}, and this Cleancut reads up to {TURNS_FORMAT}")
        # Format 1 turns carry no state version. Without a snapshot, only the log's first record has it.
        unnamed = base.format == 1 and not base.snapshot
        versions = await asyncio.to_thread(self._logger.versions_at, base.position) if unnamed else None
        fp("turns.before_replay")
        replayed = await asyncio.to_thread(
            self._logger.recover,
            hosts,
            after=base.position,
            received=received,
            sent=sent,
            lines=base.lines,
            unrouted=[data for _, data in unrouted],
            allowed=allowed,
            boot=base.boot,
            load_resumed=load_resumed,
            shards=shards,
            versions=versions,
            keys=keys,
            now=now(),
        )
        if replayed.has_history:
            kept: list[bytes] = []
            await asyncio.to_thread(kept.extend, history_in(self._log.read(base.position), base.position))
            self.history = base.identity, kept
        hosts = replayed.hosts
        for agent, (identity, sink, payload) in replayed.outputs:
            held = hosts[agent].outputs
            at = replayed.emitted_at[identity] or base.clocks.wall
            held[max(held, default=0) + 1] = Output(identity, AgentId(agent), sink, payload, base.epoch, at)
        self._base = base
        self._lines = dict(replayed.lines)
        self._agents = _named(hosts.values())
        log.info(
            "%s: replayed %d turns from the turn log of session %d", self._participant, replayed.turns, base.session
        )
        return Recovered(
            base=base,
            streams=_streams(replayed),
            unrouted=tuple((decode_envelope(data), data) for data in replayed.unrouted),
            turns=replayed.turns,
            input_position=max(input_position, replayed.input_position),
            keys=keys,
            stepped=replayed.stepped,
            hosts=[hosts[agent] for agent in sorted(hosts)],
            shards=shards,
            agents=self._agents,
            resumed=self._resumed,
        )

    def _discard(self) -> None:
        """Discard an unusable log, keeping a copy for diagnosis. Blocks."""
        self._folder.set_aside(str(PartName.TURNS), without=BASE_NAME)
        self._base = None
        self._lines = {}

    def may_have_discarded(self, incarnation: int, line: int) -> bool:
        """Whether `recover` has found a damaged log that may be that of this lineage.

        An older log looks damaged too, if the lineage has dropped its records and has died before it wrote its base.
        """
        base = self._discarded_base
        return self._has_discarded and (base is None or (base.incarnation, base.line) >= (incarnation, line))

    @property
    def overtaken(self) -> bool:
        """Whether another process, wrongly declared dead, started a log here after this one found none."""
        if self._base is not None and self._base.left:
            stored = read_base(self._folder)
            return stored is not None and not stored.left
        return self._base is None and self._folder.has(BASE_NAME)

    # --- starting -----------------------------------------------------------------------------------------------------

    def continue_log(self, hosts: Iterable[AgentHost], *, incarnation: int, session: int) -> None:
        """Continue the replayed log, as the next session of its lineage."""
        assert self._base is not None, "replayed before"
        writer = WriterId(incarnation, session)
        self._log.hold()
        self._logger.record_writer(writer, hosts)
        ledgers = tuple(dict.fromkeys((*self._base.ledgers, *self._current_ledger())))
        self._begin(msgspec.structs.replace(self._base, session=session, ledgers=ledgers), writer)

    def start_over(
        self,
        hosts: Iterable[AgentHost],
        *,
        incarnation: int,
        session: int,
        identity: str = "",
        fresh: int = 0,
        fresh_of: Iterable[tuple[str, int]] = (),
        command: Restore | None = None,
    ) -> None:
        """Restart the log with fresh or restored agents. Older records become obsolete."""
        hosts = list(hosts)
        self._agents = _named(hosts)
        self._resumed = ""
        self._closed = NO_SHARDS
        writer = WriterId(incarnation, session)
        clocks = self._read_clocks()
        self._log.hold()
        position = self._logger.start_over(writer, hosts)
        self._base_bytes = self._logger.logged_bytes
        self.loaded_bytes = 0
        # The base names the record with which the log begins. A log without this record does not belong to the base.
        self._lines = {}
        self._begin(
            TurnBase(
                cluster=self._cluster,
                participant=self._participant,
                incarnation=incarnation,
                session=session,
                line=session,
                position=position,
                at=clocks.wall,
                uptime=clocks.uptime,
                boot=clocks.boot,
                agents=self._agents,
                identity=identity,
                fresh=fresh,
                fresh_of=dict(fresh_of),
                was={host.id: host.lineage for host in hosts if host.lineage != host.id},
                order=command,
                format=TURNS_FORMAT,
                # Without a restore command, only this tells a restart which lost ledgers the agents started with.
                ledgers=(
                    *self._current_ledger(),
                    *sorted({name for host in hosts if command is None for name in host.unreachable_ledgers}),
                ),
            ),
            writer,
        )
        if self._observer is not None:
            self._observer.log_begun(position)

    async def save_restore_command(self, command: Restore, input_from: int) -> None:
        """Persist a restore command, so that another process can write the base if this one dies first."""
        from participant.runtime.execution.turn_log.first_base import save_restore_command

        await save_restore_command(self._folder, command, input_from)

    def _current_ledger(self) -> tuple[str, ...]:
        """Return the name of the effect ledger in use, or an empty tuple if there is none."""
        name = self.ledger()
        return (name,) if name else ()

    def input_from(self, position: int) -> None:
        """Set the input log position after which input is consumed. Call this synchronously with the agents' start."""
        assert self._base is not None, "just decided on"
        self._base = msgspec.structs.replace(self._base, input_from=position)

    def _begin(self, base: TurnBase, writer: WriterId) -> None:
        self._base = msgspec.structs.replace(base, outline=self._outline)
        self._writer_id = writer
        self._cuts.clear()
        self._outputs.clear()
        self._acknowledged.clear()
        self._active = True
        self._beginning = self._tasks.spawn(self._release(writer, self.position), name="begin the log of turns")

    async def _release(self, writer: WriterId, beginning: int) -> None:
        # The order matters: the base refers to the start record, and later records are useless without the base.
        try:
            await self._log.log.begin(writer)
            self._log.release(beginning)
            await self._log.wait_durable(beginning)
            await self._write_base()
        except (StoreError, FencedError) as error:
            self._listener.turns_failed(error)
        else:
            if self._writer_id == writer:
                self._log.release()

    def halt(self) -> None:
        """Stop logging for a rollback. Later activity and unwritten records are discarded."""
        self._active = False
        self._cuts.clear()
        self._outputs.clear()
        self._changed.clear()

    async def wait_begun(self) -> None:
        """Wait until the start of the log is written. This process must still own the folder."""
        if self._beginning is not None:
            await asyncio.wait({self._beginning})

    @property
    def is_beginning(self) -> bool:
        """Whether records are held back until the start of the log is written."""
        return self._beginning is not None and not self._beginning.done()

    async def wait_idle(self) -> None:
        """Wait until nothing is being written."""
        await self.wait_begun()
        self._log.release()
        await self._log.wait_settled()

    # --- logging ------------------------------------------------------------------------------------------------------

    def route(self, sends: Sequence[Delivery], machine: ParticipantMachine) -> list[tuple[str, int, bytes]]:
        """Return the messages' routes. Deferred markers are numbered before the messages, so they are logged now."""
        for marker in machine.mark_ahead(sends):
            self.sent(marker)
        return machine.route(sends)

    def turns(self, turns: Sequence[Committed], machine: ParticipantMachine) -> None:
        """Log committed turns in order. Call this just before the machine gets their messages."""
        clocks = self._read_clocks()
        routes = self.route([delivery for turn in turns for delivery in turn.result.sends], machine)
        start = 0
        # A flush is atomic, so its first record covers all its turns.
        covering = self._log.next
        for envelope, attempt, result, so_far in turns:
            self._changed[envelope.target] = covering
            end = start + len(result.sends)
            self._logger.writer.turn(
                envelope,
                changes=list(result.changes),
                sends=routes[start:end],
                timers=result.timers,
                outputs=result.outputs,
                steps=for_history(result.steps) if result.steps else (),
                attempt=attempt,
                at=clocks.wall,
                uptime=clocks.uptime,
                past=result.history_digest,
                so_far=so_far,
                version=result.version,
                state=result.state,
            )
            start = end

    def called(
        self,
        agent: str,
        entry: FinishedStep | None,
        routes: list[tuple[str, int, bytes]],
        outputs: Sequence[tuple[bytes, str, bytes]] = (),
    ) -> None:
        """Log a call's journal entry and messages. Call this just before the machine gets the messages."""
        self._logger.writer.called(agent, entry, routes, outputs)
        if entry is not None and entry.kind == STATUS:  # clients read it like a commit
            self._changed[agent] = self._log.next

    def signals(self, agent: str, signals: Sequence[Delivery]) -> None:
        """Log that an agent has consumed these replies and deadlock probes."""
        self._logger.writer.signals(agent, [message.id for message, _ in signals])

    def dead_lettered(self, letter: Letter) -> None:
        """Log that a message has become a dead letter."""
        self._logger.writer.ended(
            letter.message, stopped=False, reason=letter.reason, attempts=letter.attempts, at=letter.at, letter=letter
        )

    def stopped(self, outcome: Stopped, cause: StopCause, steps: tuple[FinishedStep, ...]) -> None:
        """Log that an agent was stopped, with the steps that its turn had finished."""
        self._logger.writer.ended(
            outcome.message,
            stopped=True,
            reason=cause.reason,
            attempts=outcome.attempts,
            at=self._read_clocks().wall,
            stop_cause=cause,
            steps=steps,
        )

    def add(self, record: UndeliveredRecord | DecidedRecord | ResumedRecord | WokenRecord) -> None:
        """Log a change to an agent outside a turn."""
        self._logger.writer.add(record)

    def emitted(self, agent: str, output: tuple[bytes, str, bytes]) -> None:
        """Log an output that is emitted outside a turn."""
        self._logger.writer.called(agent, None, (), (output,))

    def add_encoded(self, record: bytes) -> None:
        """Log an encoded turn history record."""
        self._logger.writer.add_encoded(record)

    def failed(self, message: Envelope, outcome: RetryAfter) -> None:
        """Log a failed attempt that will be retried."""
        self._logger.writer.failed(
            message, reason=one_line(outcome.reason, REASON_CHARS_MAX), at=self._read_clocks().wall
        )

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """Enable change tracking for the agents' state."""
        for host in hosts:
            host.state.logged = True

    def resume_ordered(self) -> None:
        """Record when a resume command arrived. The ages of its agents' timers are relative to that moment."""
        self._resume_received_at = self._read_clocks()

    def resumed(self, command: Resume, hosts: Sequence[AgentHost]) -> None:
        """Log the arrival of the agents of a resume command."""
        received_at = self._resume_received_at
        assert received_at is not None, "`resume_ordered` is called first"
        versions = state_versions(hosts)
        self._logger.writer.arrived(
            ArrivedRecord(command, versions, received_at.wall, received_at.uptime, self.ledger())
        )
        self._agents = tuple(sorted((*self._agents, *command.agents)))
        self._resumed = command.ticket

    async def arrived_durably(self) -> str:
        """Wait until all agent arrivals so far are durable. Return the latest handover ticket."""
        ticket = self._resumed
        await self.wait_begun()
        await self._log.wait_durable()
        return ticket

    def shards_changed(self, effect: ChangeShards) -> None:
        """Log a change to the locally hosted shards."""
        self._closed = effect.closed
        self._logger.writer.add(ShardsRecord(effect.held, effect.closed))

    def begun(self, host: AgentHost) -> None:
        """Log the creation of an on-demand agent."""
        self._logger.writer.add(BegunRecord(host.id, host.agent.state_version, host.mailbox[0][1]))

    def forgotten(self, agent: str, dropped: Sequence[Delivery] | None) -> None:
        """Log an agent's deletion and its dropped messages. With None, its successor inherits the mailbox."""
        for message, _ in dropped or ():
            self._logger.writer.forwarded(message.id)
        self._logger.writer.add(ForgottenRecord(agent, with_mailbox=dropped is not None))
        self._changed[agent] = self._log.next

    def discarded(self, agent: str, messages: list[bytes]) -> None:
        """Log that the cancelled messages with these ids have left the backlog."""
        for identity in messages:
            self._logger.writer.forwarded(identity)
        self._logger.writer.add(DiscardedRecord(agent, messages))

    def overtaking(self, message: Envelope) -> None:
        """Log that a message runs ahead of others that the log has before it."""
        self._logger.writer.add(OvertakingRecord(message.target, message.turn_id))

    async def left(self) -> None:
        """Record a completed handover, so that the next process, whose code may be incompatible, skips this log."""
        assert self._base is not None, "it was a member"
        self._active = False
        self._base = msgspec.structs.replace(self._base, left=True)
        try:
            await self._write_base()
        except (StoreError, FencedError) as error:
            log.warning("%s: the next start will replay the turn log unnecessarily: %s", self._participant, error)

    def received(self, effect: LogReceived) -> None:
        """Log messages received on a channel."""
        received = self._logger.writer.received
        source = effect.source
        for number, (envelope, data) in zip(effect.numbers, effect.deliveries, strict=True):
            if envelope.type == READ_TYPE:
                self._logger.writer.position(source, number)
            else:
                received(source, number, envelope, data)

    def sent(self, effect: LogSent) -> None:
        """Log a channel item that was not sent by a turn."""
        if effect.message:
            self._logger.writer.forwarded(effect.message)
        self._logger.writer.sent(effect.target, effect.number, effect.item)

    def taken(self, position: int, data: bytes) -> None:
        """Log an external input. `position` is 0 if it is not in an input log."""
        self._logger.writer.taken(position, data)

    def delivered(self, outputs: Sequence[bytes]) -> None:
        """Log delivered outputs. If this record is lost, they are delivered again, and the sinks deduplicate them."""
        self._logger.writer.delivered(outputs)

    def streams(self, lines: Mapping[ParticipantId, int]) -> None:
        """Log the current peers and their lineages."""
        for peer, line in sorted(lines.items()):
            if self._lines.get(peer) != line:
                self._lines[peer] = line
                self._acknowledged.pop(peer, None)
                self._logger.writer.stream(peer, line)
        # Forget peers that have left. If one comes back, it has a new lineage.
        self._lines = {peer: line for peer, line in self._lines.items() if peer in lines}

    def tick(self, machine: ParticipantMachine, output_delivery: OutputDelivery) -> None:
        """Flush at the end of a loop iteration, and tell the machine which record number to wait for."""
        if not self._active:
            return
        writer = self._logger.writer
        for peer, received, acknowledged in machine.positions():
            writer.position(peer, received)
            # An acknowledgement is only logged if there is something else to write. If it is lost, items are only sent
            # twice.
            if writer.waiting and self._acknowledged.get(peer, 0) < acknowledged:
                self._acknowledged[peer] = acknowledged
                writer.acknowledged(peer, acknowledged)
        number = self._flush()
        machine.logging(number)
        if self._newest < output_delivery.newest:
            self._newest = output_delivery.newest
            self._outputs.append((number, self._newest))
        if self.bytes_since_base > self._wants_epoch_bytes:
            self._ask_for_an_epoch()
        if number <= self._log.durable and (machine.gated or self._outputs):
            self._listener.turns_durable(number)

    def _ask_for_an_epoch(self) -> None:
        """Request an epoch each time the log doubles, since a request can be lost or its epoch aborted."""
        assert self._base is not None, "turns are logged"
        doublings = (min(self.bytes_since_base, WANTS_EPOCH_BYTES) // self._wants_epoch_bytes).bit_length()
        if self._asked != (self._base.position, doublings):
            self._asked = self._base.position, doublings
            self._listener.epoch_wanted(f"{self._participant}: the log of turns has {self.bytes_since_base} bytes")

    def outputs_through(self, number: int) -> int:
        """Return the newest output that the log covers up to record `number`, or 0 if there is no new one."""
        through = 0
        while self._outputs and self._outputs[0][0] <= number:
            through = self._outputs.pop(0)[1]
        return through

    def _flush(self) -> int:
        try:
            number = self._logger.flush()
        except (StoreError, FencedError) as error:
            self._listener.turns_failed(error)
            # This number never becomes durable, so nothing that waits for it is released.
            number = self._logger.position + 1
        if self._observer is not None:
            self._observer.log_flushed(number)
        return number

    def _durable(self, number: int) -> None:
        if self._changed:
            self._changed = {agent: covering for agent, covering in self._changed.items() if covering > number}
        if self._active:
            self._listener.turns_durable(number)

    @property
    def position(self) -> int:
        """Number of the last record that was flushed."""
        return self._logger.position

    @property
    def durable(self) -> int:
        """Number of the last record that is durable."""
        return self._log.durable

    @property
    def writing(self) -> bool:
        """Whether records, or the beginning of the log, are on their way to the disk."""
        return self._log.log.writing or (self._beginning is not None and not self._beginning.done())

    @property
    def bytes_since_base(self) -> int:
        """The size of the records that no epoch covers."""
        return self._logger.logged_bytes - self._base_bytes

    @property
    def records_since_base(self) -> int:
        """The number of records that no epoch covers."""
        return 0 if self._base is None else self.position - self._base.position

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        """Remember the log position of an epoch's cut. The snapshot reflects exactly the records up to it."""
        if self._active:
            self._cuts[epoch] = self._cut_now()
            if self._observer is not None:
                self._observer.log_cut(epoch, self._logger.position)

    def _cut_now(self) -> _Cut:
        self._flush()
        return _Cut(
            self.position,
            self._read_clocks(),
            dict(self._lines),
            "",
            self._agents,
            self._resumed,
            self._closed,
            self._logger.logged_bytes,
        )

    def is_covered(self) -> bool:
        """Whether `covered` would return at once."""
        return self._flush() <= self._log.durable

    async def covered(self) -> None:
        """Wait until everything that has happened so far is durable.

        Raises:
            StoreError: The log has failed.
            FencedError: Another process has taken over the log.
        """
        await self._log.wait_durable(self._flush())

    def lacks_commit_of(self, agent: str) -> bool:
        """Whether a crash could still undo this agent's last commit."""
        return agent in self._changed

    async def wait_for_commit_of(self, agent: str) -> None:
        """Wait until this agent's last commit is durable. Raises as `covered`."""
        covering = self._changed.get(agent, 0)
        self._flush()
        await self._log.wait_durable(covering)

    def persisted(self, epoch: int, snapshot: str, repeated: Positions | None = None) -> None:
        """The local snapshot of an epoch is in the store, with this digest."""
        cut = self._cuts.get(epoch)
        if cut is not None:
            self._cuts[epoch] = cut._replace(snapshot=snapshot, repeated=repeated)

    def dropped(self, epoch: int) -> None:
        """The epoch has ended without being committed."""
        self._cuts.pop(epoch, None)

    def committed(self, epoch: int) -> None:
        """The epoch is committed. From now on it is the log's base, and records that it covers are deleted."""
        cut = self._cuts.pop(epoch, None)
        base = self._base
        if cut is None or base is None or not self._active or not cut.snapshot or base.position > cut.position:
            return
        self._base = _base_at(cut, base, epoch)
        self._base_bytes = cut.logged_bytes
        self._tasks.spawn(self._truncate(cut.position), name=f"log of turns behind epoch {epoch}")

    async def covered_by(self, epoch: int) -> int | None:
        """Return the last record that recovery no longer needs, or None if the log's base is older than `epoch`."""
        base = self._base
        if base is None or not self._active or base.epoch < epoch:
            return None
        await self._write_base()
        return base.position

    async def _truncate(self, position: int) -> None:
        try:
            # The new base must be durable before the records that it replaces are deleted.
            await self._write_base()
            fp("turns.base_written")
            await self._log.drop(position + 1)
        except StoreError as error:
            log.warning("%s: cannot truncate the turn log: %s", self._participant, error)
        except FencedError as error:
            self._listener.turns_failed(error)

    async def _write_base(self) -> None:
        async with self._writing:
            base = self._base
            assert base is not None, "a base was decided on"
            await asyncio.to_thread(self._folder.check)
            await asyncio.to_thread(write_base, self._folder, base)
            self.base_epoch = base.epoch
            if self._has_checkpoints:
                await asyncio.to_thread(self._delete_checkpoints)

    def _delete_checkpoints(self) -> None:
        self._has_checkpoints = False
        try:
            files = self._folder.files(_CHECKPOINTS_NAME)
            files.remove(files.names())
        except (StoreError, OSError) as error:
            log.warning("%s: cannot delete an earlier version's checkpoint: %s", self._participant, error)

    async def close(self) -> None:
        """Stop logging turns. The underlying log writes pending records when it closes."""
        self._active = False


class _DamagedEpoch(RecoveryError):
    """The epoch on which a log builds is damaged in the store. The log is kept, since a repair makes it usable."""


@contextmanager
def _loading_epoch() -> Iterator[None]:
    try:
        yield
    except (ObjectCorrupt, ObjectMissing) as error:
        raise _DamagedEpoch(str(error)) from error


def _is_incompatibility(error: SnapshotError) -> bool:
    """Whether the error is due to incompatible code or a damaged epoch, rather than a damaged log."""
    return isinstance(error, RecoveryError) and not isinstance(error, BrokenLog)


def _base_at(cut: _Cut, base: TurnBase, epoch: int) -> TurnBase:
    return TurnBase(
        cluster=base.cluster,
        participant=base.participant,
        incarnation=base.incarnation,
        session=base.session,
        line=base.line,
        position=cut.position,
        at=cut.clocks.wall,
        uptime=cut.clocks.uptime,
        boot=cut.clocks.boot,
        agents=cut.agents,
        resumed=cut.resumed,
        closed=cut.closed,
        identity=base.identity,
        input_from=base.input_from,
        epoch=epoch,
        snapshot=cut.snapshot,
        repeated=cut.repeated,
        lines=cut.lines,
        outline=base.outline,
        format=TURNS_FORMAT,
    )


def _named(hosts: Iterable[AgentHost]) -> tuple[str, ...]:
    return tuple(sorted(host.id for host in hosts if not host.on_demand))


def _streams(replayed: Replayed) -> dict[str, ResumedStreams]:
    streams: dict[str, ResumedStreams] = {}
    for peer, line in sorted(replayed.lines.items()):
        sent = replayed.sent.get(peer, 0)
        items = []
        in_flight = replayed.unacknowledged.get(peer, [])
        for expected, (number, data, is_message) in enumerate(in_flight, sent - len(in_flight) + 1):
            if number != expected:
                raise BrokenLog(f"the log has item {number} to {peer} where {expected} was expected")
            items.append(encode_message_item(data) if is_message else data)
        streams[peer] = ResumedStreams(line, sent, replayed.received.get(peer, 0), tuple(items))
    return streams
