"""Drives the leader's state machine: feeds it one event at a time, and executes the effects that it returns.

Everything runs on the service's event loop. `feed` is synchronous and queues any event raised while another is being
handled, so the machine is never re-entered and its effects start in order. Log and store I/O runs in the background,
and reports its outcome as an event.

An exception here or in the machine is a bug. It terminates the process so that another coordinator takes over, which is
better than a leader that responds but starts no epochs.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import json
import logging
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol, assert_never

from msgspec.structs import replace

from coordinator.leader.assembler import assemble_from_store
from coordinator.leader.events import (
    AbortRequested,
    Answer,
    AssembleCut,
    BecameLeader,
    CheckMark,
    CloseConnection,
    CommandAmbiguous,
    CommandApplied,
    CommandRefused,
    CutAssembled,
    CutRefused,
    Disconnected,
    Effect,
    EpochTriggered,
    EpochUnreadable,
    Event,
    FenceFailed,
    FenceRaised,
    ForgetRequested,
    ForsakeManifest,
    JobEnded,
    KeepAges,
    LeaderKnown,
    LostLeadership,
    ManifestFailed,
    ManifestForsaken,
    ManifestRefused,
    ManifestStored,
    MarkChecked,
    MessageArrived,
    ParticipantConnected,
    PinRequested,
    PolicyChanged,
    Probe,
    Probed,
    Propose,
    RaiseFence,
    ReadEpoch,
    ReadmitRequested,
    RestoreRequested,
    RetentionChanged,
    RoundEnded,
    RunJob,
    Send,
    SetTimer,
    SnapshotsUnreadable,
    StoreManifest,
    TimerFired,
    UnpinRequested,
)
from coordinator.leader.fences import Fence, read_epoch_from_store
from coordinator.ledger import CommandId, Result, SealCommand, encode_command
from coordinator.runtime.collector.collecting import CollectorRunner
from coordinator.runtime.participants.connections import CLOSE_ORDERED, ParticipantHub
from coordinator.runtime.participants.probes import PROBES_MAX, ProbeResult, probe, request_liveness
from coordinator.runtime.unused_kinds import abandoned_kinds, retire_if_unused
from protocol.control.messages import AskTasks, Register, ToCoordinator
from protocol.epochs.digests import digest, manifest_key, snapshot_key
from protocol.errors import (
    ConfigError,
    LimitExceeded,
    ObjectConflict,
    ObjectMissing,
    Refused,
    SnapshotError,
    Unreachable,
)
from protocol.ids import Epoch, Instant
from protocol.limits import COLLECTOR_JOBS_MAX, CONCURRENT_EPOCHS_MAX
from protocol.storage.probe import MARK_SECONDS, mark_key
from protocol.storage.repair import put_content, put_manifest, take_manifest_key
from protocol.storage.urls import shown
from protocol.system.failpoints import fp, fp_store
from protocol.system.uptime import uptime_ns

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping

    from coordinator.leader.leader import Leader
    from coordinator.ledger.commands import Purpose, ReadmitCommand
    from coordinator.policy import PolicySettings
    from coordinator.retention import Retention
    from coordinator.runtime.tasks.service import TaskService
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.driver")

SUBMIT_SECONDS_MAX: Final = 5.0
"""Timeout for one proposal. If the outcome is unknown, the machine retries with the same command id."""
STORE_SECONDS_MAX: Final = 60.0
"""One attempt at the store. After that it counts as failed, and the machine decides what follows."""
STORE_THREADS: Final = 4
"""Threads for requests of the API, which clients can make in any number."""
OWN_STORE_THREADS: Final = 2 * CONCURRENT_EPOCHS_MAX
"""Threads for the machine's effects. There are spares, because a hanging attempt keeps its thread."""
EVENTS_IN_A_ROW_MAX: Final = 100_000
"""Maximum number of events per `feed`. More indicates an infinite loop."""
REQUEST_SECONDS_MAX: Final = 15.0
"""Timeout for an API request that goes through the log."""
REQUESTS_MAX: Final = 256
"""Requests of the API that wait for the machine's answer."""


_BEFORE_PROPOSE: Final = {
    "start": "start.before_propose",
    "reports": "reports.before_propose",
    "seal": "seal.before_propose",
    "commit": "commit.before_propose",
    "abort": "abort.before_propose",
    "forsake": "forsake.before_propose",
    "rollback": "rollback.before_propose",
    "retire": "retire.before_propose",
}
_APPLIED: Final = {
    "start": "start.applied",
    "reports": "reports.applied",
    "seal": "seal.applied",
    "commit": "commit.applied",
    "abort": "abort.applied",
    "forsake": "forsake.applied",
    "rollback": "rollback.applied",
    "restored": "restored.applied",
    "retire": "retire.applied",
}
"""Failpoints around an entry of the log, by its command."""


class Group(Protocol):
    """Commits commands: with Raft, or in a database."""

    async def submit(self, command: str, /, timeout: float) -> object:
        """Return once the command is applied. Raises `Refused` if it did not commit, `Unreachable` if unknown."""
        ...


class Clock:
    """System uptime and wall-clock time."""

    def now(self) -> Instant:
        """Nanoseconds for which the machine has been up: the same for all of its processes."""
        return Instant(uptime_ns())

    def wall(self) -> int:
        """Nanoseconds since 1970: for display, never for decisions."""
        return time.time_ns()


class Driver:
    """Runs one `Leader` machine.

    Args:
        leader: The machine.
        group: This coordinator's part of the replicated log; None in a subclass that has another `_submit`.
        store: Object store of the cluster.
        keys: Sign manifests.
        clock: The time source.
        leader_url: Where the leader is, "" if unknown or if it is this coordinator.
        crashed: Called once, with the cause, when the process must end.
        fences: The stores and sinks to fence before a rollback, by name.
        threads: Creates a pool for blocking store I/O, given its size and name.
        probe: Checks whether an address accepts connections.
        request_liveness: Checks whether a participant responds at an address.
        keep_ages: Persists the state machine's event timestamps. Blocks.
    """

    defers_restores = False
    """Set when a CLI command leads for a stopped program. A restore then waits for the program to start."""

    def __init__(
        self,
        leader: Leader,
        group: Group | None,
        store: ObjectStore,
        keys: ClusterKeys,
        *,
        clock: Clock,
        leader_url: Callable[[], str],
        crashed: Callable[[BaseException], None],
        fences: Mapping[str, Fence],
        threads: Callable[[int, str], concurrent.futures.Executor] = concurrent.futures.ThreadPoolExecutor,
        probe: Callable[[str], Awaitable[ProbeResult]] = probe,
        request_liveness: Callable[[str], Awaitable[ProbeResult]] = request_liveness,
        keep_ages: Callable[[Mapping[str, int]], None] = lambda _: None,
    ) -> None:
        self.leader = leader
        self.hub = ParticipantHub(self, clock=lambda: clock.now() / 1e9)
        self.hub.task_asks = self._task_asked
        self._task_service: TaskService | None = None
        self._group = group
        self._store = store
        self._keys = keys
        self._clock = clock
        self._leader_url = leader_url
        self._crashed = crashed
        self._fences = fences
        self._events: deque[Event] = deque()
        self._running = False
        self._dead = False
        self._leading_term: int | None = None
        """Term of the leadership that the machine knows."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._requests: dict[str, asyncio.Future[Result]] = {}
        self._request_number = 0
        self._delayed_registrations: set[int] = set()
        """Open connections whose registration waits for `retire_if_unused`."""
        self._threads = threads(STORE_THREADS, "store")
        self._own_threads = threads(OWN_STORE_THREADS, "store-own")
        self._collector_threads = threads(COLLECTOR_JOBS_MAX, "store-collector")
        self._history_threads = threads(COLLECTOR_JOBS_MAX, "store-history")
        self.search_thread = threads(1, "store-search")
        """Searches stay on one thread, because glibc keeps a page's freed memory for each thread that has read one."""
        self.collecting = CollectorRunner(
            store,
            lambda work: self.in_thread(work, threads=self._collector_threads),
            lambda work: self.in_thread(work, threads=self._history_threads),
        )
        self._probe_address = probe
        self._request_liveness = request_liveness
        self._probes = asyncio.Semaphore(PROBES_MAX)
        self._keep_ages = keep_ages
        self._ages: dict[str, int] | None = None
        """The timestamps to persist; None while no write is in progress."""
        self.flush_ledger_copy: Callable[[], Awaitable[bool]] | None = None
        """Brings the store's copy of the ledger up to date; None: nobody keeps one."""
        self.store_threads_busy = 0
        self.counts: dict[str, int] = {"events": 0, "proposals": 0, "refused": 0, "ambiguous": 0, "store_failures": 0}

    # --- feeding ---

    def feed(self, event: Event) -> None:
        """Give the machine an event, now or right after the one that it handles."""
        self._events.append(event)
        if self._running or self._dead:
            return
        self._running = True
        try:
            for _ in range(EVENTS_IN_A_ROW_MAX):
                if not self._events:
                    return
                self.counts["events"] += 1
                for effect in self.leader.step(self._events.popleft(), self._clock.now()):
                    self._execute(effect)
            self._crash(AssertionError("the leader's state machine is in an endless loop of events"))
        except Exception as error:  # noqa: BLE001 - top-level handler: any bug here ends the process
            self._crash(error)
        finally:
            self._running = False

    def _crash(self, error: BaseException) -> None:
        if not self._dead:
            self._dead = True
            self._crashed(error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._crash(error)

    # --- what happens outside ---

    def pass_applied(self, command_json: str) -> None:
        """Trigger the leader's failpoints for an applied entry. Called only while failpoints are armed."""
        if self.leader.leading:
            command = json.loads(command_json)
            if command.get("kind") == "seal" and "reports" in command:
                fp(_APPLIED["reports"])
            fp(_APPLIED.get(command.get("kind"), ""))

    def command_applied(self, command: CommandId, result: Result, *, old: bool = False) -> None:
        """Report an applied entry. `old` marks one that is replayed from the existing log."""
        self.feed(CommandApplied(id=command, result=result, wall=self._clock.wall(), old=old))
        if self._task_service is not None or (self.leader.leading and self.leader.ledger.state.tasks):
            self.task_service().ledger_changed()

    def leadership_changed(self, leads: bool, term: int) -> None:  # noqa: FBT001 (the shape of the group's callback)
        """Report that leadership was lost, or was gained with all entries of earlier terms applied."""
        if self._leading_term is not None and (not leads or term != self._leading_term):
            log.info("this coordinator is no longer the leader of term %d", self._leading_term)
            self._leading_term = None
            self.feed(LostLeadership(leader=self._leader_url()))
        if leads and self._leading_term is None:
            log.info("this coordinator leads in term %d", term)
            self._leading_term = term
            self.feed(BecameLeader(term=term))
        elif not leads:
            self.leader_known()

    def leader_known(self) -> None:
        """Give a follower's machine the current leader URL."""
        if self._leading_term is None:
            self.feed(LeaderKnown(leader=self._leader_url()))

    def connection_opened(self, connection: int) -> None:
        """Report a new control connection."""
        self.feed(ParticipantConnected(connection=connection))

    def message_arrived(self, connection: int, message: ToCoordinator) -> None:
        """Report a message from a participant."""
        if isinstance(message, Register):
            self.leader_known()  # so that a follower redirects the participant to the current leader
            if self._leading_term is not None and (kinds := abandoned_kinds(self.leader.ledger.state, message)):
                self._delayed_registrations.add(connection)
                self._spawn(self._retire_and_register(kinds, connection, message))
                return
        self.feed(MessageArrived(connection=connection, message=message))

    async def _retire_and_register(self, kinds: list[str], connection: int, message: Register) -> None:
        await retire_if_unused(self, self._store, kinds)
        if connection in self._delayed_registrations:
            self._delayed_registrations.remove(connection)
            self.feed(MessageArrived(connection=connection, message=message))

    def connection_lost(self, connection: int, reason: str) -> None:
        """Report a closed control connection."""
        self._delayed_registrations.discard(connection)
        self.feed(Disconnected(connection=connection, reason=reason))
        if self._task_service is not None:
            self._task_service.connection_lost(connection)

    def task_service(self) -> TaskService:
        """Return the service behind task handles. It is created on first use."""
        if self._task_service is None:
            from coordinator.runtime.tasks.service import TaskService

            self._task_service = TaskService(self, self._store, self._spawn)
        return self._task_service

    def _task_asked(self, connection: int, message: AskTasks) -> None:
        if not self._dead:
            self.task_service().asked(connection, message)

    # --- effects ---

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Propose():
                self.counts["proposals"] += 1
                self._submit(effect)
            case Send(connection=connection, message=message):
                self.hub.send(connection, message)
            case CloseConnection(connection=connection, reason=reason):
                self.hub.close(connection, CLOSE_ORDERED, reason)
            case Probe():
                self._spawn(self._probe(effect))
            case CheckMark():
                self._spawn(self._check_mark(effect))
            case AssembleCut():
                self._spawn(self._assemble(effect))
            case StoreManifest():
                self._spawn(self._store_manifest(effect))
            case ForsakeManifest():
                self._spawn(self._abandon_manifest(effect))
            case RaiseFence():
                self._spawn(self._raise_fence(effect))
            case ReadEpoch():
                self._spawn(self._read_epoch(effect))
            case RunJob():
                self._spawn(self._run_job(effect))
            case RoundEnded():
                self.collecting.ended(effect)
            case SetTimer(at=at):
                self._set_timer(at)
            case Answer(request=request, result=result):
                self._answer(request, result)
            case KeepAges(since=since):
                is_writing = self._ages is not None
                self._ages = dict(since)
                if not is_writing:
                    self._spawn(self._write_ages())
            case _:
                assert_never(effect)

    async def _write_ages(self) -> None:
        """Persist the timestamps, repeating while newer ones arrive."""
        written: dict[str, int] | None = None
        while written is not self._ages:
            written = self._ages
            assert written is not None, "set before this task, and here alone"
            await asyncio.to_thread(self._keep_ages, written)
        self._ages = None

    def _submit(self, order: Propose) -> None:
        self._spawn(self._propose(order))

    def _entry(self, order: Propose) -> str:
        """Encode a proposed command as a timestamped log entry."""
        if isinstance(order.command, SealCommand) and order.command.reports:
            fp(_BEFORE_PROPOSE["reports"])
        fp(_BEFORE_PROPOSE.get(order.command.kind, ""))
        return encode_command(order.command, at=order.at(self._clock.wall()))

    async def _propose(self, effect: Propose) -> None:
        assert self._group is not None
        command = effect.command
        try:
            await self._group.submit(self._entry(effect), timeout=SUBMIT_SECONDS_MAX)
        except (Refused, LimitExceeded) as error:
            self.counts["refused"] += 1
            self.feed(CommandRefused(id=command.id, reason=str(error)))
        except Unreachable as error:
            self.counts["ambiguous"] += 1
            self.feed(CommandAmbiguous(id=command.id, reason=str(error)))

    async def _run_job(self, effect: RunJob) -> None:
        self.feed(JobEnded(number=effect.number, outcome=await self.collecting.run(effect.job)))

    async def _probe(self, effect: Probe) -> None:
        ask = self._request_liveness if effect.request else self._probe_address
        async with self._probes:
            found = await ask(effect.address)
        self.feed(Probed(session=effect.session, address=effect.address, found=found, request=effect.request))

    async def _check_mark(self, effect: CheckMark) -> None:
        key = mark_key(effect.boot_id)
        # The collector may just have removed the mark. Then the participant soon writes it again.
        deadline = self._clock.now() + 2 * MARK_SECONDS * 1e9
        is_missing = await self._lacks(key)
        while is_missing and self._clock.now() < deadline:
            await asyncio.sleep(MARK_SECONDS / 4)
            is_missing = await self._lacks(key)
        self.feed(MarkChecked(boot_id=effect.boot_id, missing_in=shown(self._store.url) if is_missing else ""))

    async def _lacks(self, key: str) -> bool:
        """Whether the store says that it has no such object."""
        try:
            await self.in_thread(lambda: self._store.size(key), 2 * MARK_SECONDS)
        except ObjectMissing:
            return True
        except (SnapshotError, TimeoutError) as error:
            log.warning("the store cannot be read, so a participant joins without a check of its store: %r", error)
        return False

    async def _assemble(self, effect: AssembleCut) -> None:
        begun = self._clock.now()
        try:
            event = await self.in_thread(lambda: self._assemble_now(effect), threads=self._own_threads)
        except TimeoutError:
            cause = f"the store did not answer within {STORE_SECONDS_MAX:.0f} s"
            event = SnapshotsUnreadable(epoch=effect.epoch, participant="", cause=cause)
        except Exception as error:
            # The cause is in the stored data, so crashing here would crash every later leader too.
            log.exception("epoch %d: its objects cannot be checked", effect.epoch)
            event = CutRefused(epoch=effect.epoch, participant="", cause=f"the objects cannot be checked: {error!a}")
        if isinstance(event, CutAssembled):
            fp("cut.assembled")
            event = replace(event, took_ns=self._clock.now() - begun)
        elif isinstance(event, SnapshotsUnreadable):
            self.counts["store_failures"] += 1
            log.warning("epoch %d: snapshots unreadable: %s", effect.epoch, event.cause)
        else:
            log.warning("epoch %d: cut refused: %s", effect.epoch, event.cause)
        self.feed(event)

    async def _store_manifest(self, effect: StoreManifest) -> None:
        begun = self._clock.now()
        try:
            await self.in_thread(lambda: self._store_now(effect), threads=self._own_threads)
        except ObjectConflict as error:
            self.counts["store_failures"] += 1
            log.warning("epoch %d: manifest refused: %s", effect.epoch, error)
            self.feed(ManifestRefused(epoch=effect.epoch, cause=str(error)))
            return
        except SnapshotError as error:
            cause = str(error)
        except TimeoutError:
            cause = f"the store did not answer within {STORE_SECONDS_MAX:.0f} s"
        else:
            took = self._clock.now() - begun
            self.feed(ManifestStored(epoch=effect.epoch, digest=effect.digest, took_ns=took))
            return
        self.counts["store_failures"] += 1
        log.warning("epoch %d: manifest not stored: %s", effect.epoch, cause)
        self.feed(ManifestFailed(epoch=effect.epoch, cause=cause))

    async def _abandon_manifest(self, effect: ForsakeManifest) -> None:
        begun = self._clock.now()
        try:
            taken = await self.in_thread(lambda: self._take_key_now(effect), threads=self._own_threads)
        except SnapshotError as error:
            cause = str(error)
        except TimeoutError:
            cause = f"the store did not answer within {STORE_SECONDS_MAX:.0f} s"
        else:
            if taken:
                log.warning(
                    "epoch %d: abandoned after sealing, because its manifest can no longer be written", effect.epoch
                )
                self.feed(ManifestForsaken(epoch=effect.epoch, digest=effect.digest))
            else:
                took = self._clock.now() - begun
                self.feed(ManifestStored(epoch=effect.epoch, digest=effect.digest, took_ns=took))
            return
        self.counts["store_failures"] += 1
        log.warning("epoch %d: could not be abandoned: %s", effect.epoch, cause)
        self.feed(ManifestFailed(epoch=effect.epoch, cause=cause))

    async def _raise_fence(self, effect: RaiseFence) -> None:
        fence = self._fences.get(effect.fence)

        def raise_now() -> None:
            fp_store("fence.before_raise", effect.fence)
            if fence is None:
                # Another leader, with other settings, began this incarnation.
                raise ConfigError(f"fences.{effect.fence}", "is not in this coordinator's settings")
            fence.raise_to(effect.incarnation, effect.epoch)
            fp_store("fence.after_raise", effect.fence)

        try:
            await self.in_thread(raise_now, threads=self._own_threads)
        except TimeoutError:  # A subclass of OSError, so it must come first.
            cause = f"no answer within {STORE_SECONDS_MAX:.0f} s"
        except (SnapshotError, OSError) as error:
            cause = str(error)
        else:
            self.feed(FenceRaised(fence=effect.fence, incarnation=effect.incarnation))
            return
        self.counts["store_failures"] += 1
        log.warning("could not raise fence %s to incarnation %d: %s", effect.fence, effect.incarnation, cause)
        self.feed(FenceFailed(fence=effect.fence, incarnation=effect.incarnation, cause=cause))

    async def _read_epoch(self, effect: ReadEpoch) -> None:
        try:
            event: Event = await self.in_thread(
                lambda: read_epoch_from_store(effect.epoch, effect.manifest, self._store, effect.members),
                threads=self._own_threads,
            )
        except TimeoutError:
            cause = f"the store did not answer within {STORE_SECONDS_MAX:.0f} s"
            event = EpochUnreadable(epoch=effect.epoch, final=False, cause=cause)
        if isinstance(event, EpochUnreadable):
            self.counts["store_failures"] += 1
            log.warning("epoch %d: manifest unreadable: %s", effect.epoch, event.cause)
        self.feed(event)

    def _assemble_now(self, effect: AssembleCut) -> CutAssembled | CutRefused | SnapshotsUnreadable:
        """Validate the local snapshots and build the manifest. Runs in a thread."""
        fp("cut.before_assemble")
        return assemble_from_store(effect.request, self._store, self._keys, effect.cached_objects)

    def _store_now(self, effect: StoreManifest) -> None:
        """Write the manifest, after the member table that it refers to. Runs in a thread."""
        key = manifest_key(Epoch(effect.epoch))
        fp_store("manifest.before_put", key)
        if effect.table:
            put_content(self._store, snapshot_key(digest(effect.table)), effect.table)
        put_manifest(self._store, key, effect.manifest)
        fp_store("manifest.after_put", key)

    def _take_key_now(self, effect: ForsakeManifest) -> bool:
        """Try to put a tombstone at the manifest's key, and return whether one is there. Runs in a thread."""
        key = manifest_key(Epoch(effect.epoch))
        fp_store("tombstone.before_put", key)
        taken = take_manifest_key(
            self._store,
            effect.epoch,
            cluster=effect.request.cluster,
            sealed=effect.digest,
            snapshots=dict(effect.request.snapshots),
        )
        fp_store("tombstone.after_put", key)
        return taken

    async def in_thread[T](
        self,
        work: Callable[[], T],
        seconds: float | None = None,
        *,
        threads: concurrent.futures.Executor | None = None,
    ) -> T:
        """Run blocking store I/O in a thread pool.

        Raises:
            TimeoutError: It took longer than `seconds` (default: `STORE_SECONDS_MAX`). Running work continues. Queued
                work is dropped, so that a hanging store cannot build an unbounded backlog.
        """
        try:
            submitted = (threads or self._threads).submit(contextvars.copy_context().run, work)
        except RuntimeError:
            if not self._dead:
                raise
            # A long poll can outlive the driver and its threads.
            raise TimeoutError("the coordinator is shutting down") from None
        self.store_threads_busy += 1
        future = asyncio.wrap_future(submitted)
        future.add_done_callback(self._thread_free)
        try:
            async with asyncio.timeout(STORE_SECONDS_MAX if seconds is None else seconds):
                return await asyncio.shield(future)
        finally:
            submitted.cancel()  # Has an effect only on work that has not begun.

    def _thread_free[T](self, future: asyncio.Future[T]) -> None:
        self.store_threads_busy -= 1
        if not future.cancelled():
            future.exception()  # Avoid asyncio's "never retrieved" warning after a timeout.

    def _set_timer(self, at: Instant) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay = max(0, at - self._clock.now()) / 1e9
        self._timer = asyncio.get_running_loop().call_later(delay, self._timer_fired)

    def _timer_fired(self) -> None:
        self._timer = None
        self.feed(TimerFired())

    # --- requests of the API ---

    def now(self) -> Instant:
        """Return the current instant of the leader's machine."""
        return self._clock.now()

    async def ask(self, make: Callable[[str], Event], seconds: float) -> Result:
        """Feed a request and wait for its answer.

        Args:
            make: The event, given the request's id.
            seconds: After that long the answer is ``unknown-outcome``.
        """
        if len(self._requests) >= REQUESTS_MAX:
            return {"ok": False, "code": "busy", "sentence": f"{REQUESTS_MAX} requests are already pending"}
        self._request_number += 1
        request = f"r{self._request_number}"
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._requests[request] = future
        self.feed(make(request))
        try:
            async with asyncio.timeout(seconds):
                return await future
        except TimeoutError:
            sentence = f"no answer within {seconds:.0f} s; it may still happen"
            return {"ok": False, "code": "unknown-outcome", "sentence": sentence}
        finally:
            self._requests.pop(request, None)

    async def _set(self, make: Callable[[str], Event]) -> Result:
        """Like `ask`, but also update the store's copy of the ledger, so that the change survives a disaster."""
        result = await self.ask(make, REQUEST_SECONDS_MAX)
        if result["ok"] and self.flush_ledger_copy is not None:
            await self.flush_ledger_copy()
        return result

    def _answer(self, request: str, result: Result) -> None:
        future = self._requests.get(request)
        if future is not None and not future.done():
            future.set_result(result)

    async def trigger_epoch(self, reason: str, patience_ns: int = 0, purpose: Purpose = "") -> Result:
        """Ask for an epoch; the result names its number."""
        return await self.ask(
            lambda request: EpochTriggered(request=request, reason=reason, purpose=purpose, patience_ns=patience_ns),
            patience_ns / 1e9 + REQUEST_SECONDS_MAX,
        )

    async def abort_epoch(self, epoch: int, reason: str) -> Result:
        """End an epoch that is not sealed, or one that is and cannot be committed."""
        return await self.ask(
            lambda request: AbortRequested(request=request, epoch=epoch, reason=reason), REQUEST_SECONDS_MAX
        )

    async def restore(
        self,
        epoch: int | None,
        reason: str,
        moves: tuple[tuple[str, str], ...] = (),
        *,
        renames: tuple[tuple[str, str], ...] = (),
        allow_unclaimed: bool = False,
        leave_out: tuple[str, ...] | None = None,
        through: tuple[tuple[str, int], ...] = (),
    ) -> Result:
        """Roll the cluster back to an epoch. The result has the new incarnation."""
        return await self.ask(
            lambda request: RestoreRequested(
                request=request,
                epoch=epoch,
                reason=reason,
                moves=moves,
                renames=renames,
                allow_unclaimed=allow_unclaimed,
                leave_out=leave_out,
                through=through,
                deferred=self.defers_restores,
            ),
            REQUEST_SECONDS_MAX,
        )

    async def readmit(self, command: ReadmitCommand) -> Result:
        """Add an epoch from a backup to the ledger again."""
        return await self.ask(lambda request: ReadmitRequested(request=request, command=command), REQUEST_SECONDS_MAX)

    async def pin_epoch(self, epoch: int, name: str) -> Result:
        """Name a committed epoch, so that it is kept."""
        return await self._set(lambda request: PinRequested(request=request, epoch=epoch, name=name))

    async def forget_participant(self, name: str) -> Result:
        """Take a participant off the lists."""
        return await self.ask(lambda request: ForgetRequested(request=request, participant=name), REQUEST_SECONDS_MAX)

    async def unpin_epoch(self, name: str) -> Result:
        """Remove a savepoint. The result has its epoch."""
        return await self._set(lambda request: UnpinRequested(request=request, name=name))

    async def change_policy(self, policy: PolicySettings) -> Result:
        """Change the policy."""
        return await self._set(lambda request: PolicyChanged(request=request, policy=policy))

    async def change_retention(self, rules: Retention) -> Result:
        """Change the rules of retention."""
        return await self._set(lambda request: RetentionChanged(request=request, rules=rules))

    async def close(self) -> None:
        """Take no more events, and cancel all tasks. Threads that hang in the store are left behind."""
        self._dead = True
        if self._timer is not None:
            self._timer.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for future in self._requests.values():
            future.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._own_threads.shutdown(wait=False, cancel_futures=True)
        self._collector_threads.shutdown(wait=False, cancel_futures=True)
        self._history_threads.shutdown(wait=False, cancel_futures=True)
        self.search_thread.shutdown(wait=False, cancel_futures=True)
