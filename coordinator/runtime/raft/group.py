"""`RaftGroup`: one coordinator's replicated log, for the service's event loop.

Threads:
    The library, the state machine and the connections run in a thread of their own, with a loop of their own. So a
    service that stalls still sends heartbeats. The service uses only this class, from its own loop.

    ``apply``, ``snapshot`` and ``restore`` are called **in the Raft thread**. ``on_applied``, ``on_restored``,
    ``on_leadership`` callbacks and the results of `submit` and `barrier` arrive **in the service's loop**, in exactly
    the order in which they happened. So the service reads state in one of two ways:

    * It keeps a second state machine, feeds it from ``on_applied`` and ``on_restored``, and reads that one freely. The
      same commands in the same order give the same state. When `submit` or `barrier` returns, the second one has those
      commands, too.
    * Or it has `read` call a function in the Raft thread between two commands.

Durability:
    Each tick syncs the journal, then sends messages, then delivers results and callbacks. So nothing is ever
    acknowledged that a crash could undo. Only a leader's new entries are sent earlier (`Replica.flush`).

A full disk:
    The Raft thread blocks in its write, and the others elect a new leader. The service is notified immediately that
    it no longer leads. Otherwise it would keep its participants until the new leader declared them lost.

Failure:
    An exception in a tick, a journal that cannot be written or a state machine that cannot restore ends the group:
    ticking stops, connections close, everything submitted becomes `Unreachable`, and ``on_fatal`` is called in the
    service's loop. The process must then exit. The files stay consistent, so a restart resumes from them.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import logging
import os
import threading
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.commands import check_text
from coordinator.runtime.raft.pinned import FAIL_REASON
from coordinator.runtime.raft.replica import BARRIER, Replica
from coordinator.runtime.raft.seats import Members, Seat
from coordinator.runtime.raft.transport import TlsTransport
from protocol.errors import ConfigError, Refused, SnapshotError, StoreError, Unreachable
from protocol.ids import CoordinatorId
from protocol.limits import RAFT_SUBMITTED_MAX
from protocol.system.disk_space import DiskSpace
from protocol.system.files import FolderFiles

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.runtime.raft.config import RaftConfig

logger = logging.getLogger(__name__)


IDLE_TICK_SECONDS: Final = 0.01
"""Between two ticks while nothing happens. It is the precision of elections and heartbeats."""
HOUSEKEEPING_SECONDS: Final = 0.1
READY_TICK_AGE_SECONDS: Final = 1.0
"""A group whose last tick is older than this is not ready."""
STOP_SECONDS: Final = 10.0

_CERTAINLY_NOT_APPLIED: Final = {
    FAIL_REASON.QUEUE_FULL: ("queue-full", "too many commands are already queued"),
    FAIL_REASON.MISSING_LEADER: ("no-leader", "no leader is known at the moment"),
    FAIL_REASON.DISCARDED: ("discarded", "another leader's command took its place in the log"),
    FAIL_REASON.NOT_LEADER: ("not-leader", "the leader changed before it took the command"),
    FAIL_REASON.REQUEST_DENIED: ("request-denied", "the leader does not take such commands"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class _View:
    """Facts that the service reads without asking the Raft thread. Replaced as a whole after each tick."""

    leads: bool = False
    leader: CoordinatorId | None = None
    term: int = 0
    ready: bool = False
    ticked_at: float = 0.0


class RaftGroup:
    """Runs this coordinator's Raft replica in a thread, and exposes it to the service's event loop.

    Args:
        config: Checked settings.
        apply: One ledger command -> result. Deterministic; all or nothing. Raft thread.
        snapshot: The state as text. Raft thread.
        restore: Replace the state by a snapshot's. Raft thread.
        on_applied: (command, result), every command in order, replayed ones after a start included. Service's loop.
        on_restored: (snapshot's text): the state jumped; comes before any `on_applied` after it. Service's loop.
        on_fatal: The group has ended and the process must exit. Service's loop.
    """

    def __init__(
        self,
        config: RaftConfig,
        apply: Callable[[str], str],
        snapshot: Callable[[], str],
        restore: Callable[[str], None],
        on_applied: Callable[[str, str], None],
        *,
        on_restored: Callable[[str], None] | None = None,
        on_fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        self.config = config
        self._apply = apply
        self._snapshot = snapshot
        self._restore = restore
        self._on_applied = on_applied
        self._on_restored = on_restored
        self._on_fatal = on_fatal
        self._on_leadership: list[Callable[[bool, int], None]] = []
        self._service_loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._core: _Core | None = None
        self._view = _View()
        self.members = Members(seats=dict(config.seats))
        """The membership according to this coordinator's log, with resolved addresses."""
        self.removed = False
        """Whether this coordinator was removed from the group. That is final."""
        self._numbers = itertools.count(1)
        self._submitted: dict[int, asyncio.Future[tuple[str | None, int]]] = {}
        self.fatal: BaseException | None = None
        """Why the group ended by itself; None while it runs."""

    # Start and end.

    async def start(self) -> None:
        """Open and verify the folder, bind, and take part. Call from the service's loop.

        Raises:
            ConfigError: Port in use, certificates, folder in use by another process.
            CorruptJournal, CorruptSnapshot, StoreError: The folder must not be started from; the text says what to do.
        """
        assert self._thread is None, "a group can be started only once"
        self._service_loop = asyncio.get_running_loop()
        started: asyncio.Future[_Core] = self._service_loop.create_future()
        self._thread = threading.Thread(
            target=self._run_thread, args=(started,), name=f"raft-{self.config.id}", daemon=True
        )
        self._thread.start()
        self._core = await started

    async def stop(self) -> None:
        """Stop the Raft thread. Pending submissions raise `Unreachable`. Idempotent."""
        core = self._core
        thread = self._thread
        if core is not None and thread is not None and thread.is_alive():
            with contextlib.suppress(Refused):  # after a fatal error, the thread may just be ending by itself
                core.call(core.stop)
            core.space.may_wait = False
            await asyncio.to_thread(thread.join, STOP_SECONDS)
            if thread.is_alive():
                raise SnapshotError(f"the Raft thread did not end within {STOP_SECONDS} s")
        self._core = None
        self._fail_submitted()

    # Commands and reads.

    async def submit(self, command: str, timeout: float = 5.0) -> str:
        """Have a command applied on all coordinators; any of them may be asked, followers pass it on.

        Args:
            command: ASCII text of at most `COMMAND_BYTES_MAX` bytes that carries an id: it is never applied twice by
                this group, but a caller that retries after `Unreachable` submits it again.
            timeout: Seconds.

        Returns:
            What this coordinator's `apply` returned; its state includes the command.

        Raises:
            Refused: Certainly not applied, now or later. ``code``: queue-full, no-leader, discarded, not-leader,
                request-denied, stopped, disk-full.
            Unreachable: It may have been, or still be, applied. Retry with the same id.
            LimitExceeded, ValueError: The command is invalid.
        """
        check_text(command)
        return await self._propose(command, timeout)

    async def barrier(self, timeout: float = 5.0) -> None:
        """Return once this coordinator's state holds everything that was committed when `barrier` was called.

        A linearizable read is a barrier, then a read. A partitioned leader cannot pass one.

        Raises:
            Refused, Unreachable: No such point was reached; do not answer from the state.
        """
        await self._propose(BARRIER, timeout)

    async def read[Result](self, function: Callable[[], Result]) -> Result:
        """Call a short function in the Raft thread between two commands, and return what it returns.

        Raises:
            Refused: The group is stopped. Whatever `function` raises.
        """
        core = self._running_core()
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

        def call() -> None:
            try:
                result = function()
            except Exception as error:  # noqa: BLE001 - handed to the caller
                core.deliver(partial(_set_exception, future, error))
            else:
                core.deliver(partial(_set_result, future, result))
            core.tick_soon()

        core.call(call)
        return await future

    async def change(self, name: str, seat: Seat | None) -> None:
        """As the leader, add a coordinator, or remove it if `seat` is None. Returns once the first phase commits.

        Raises:
            Refused: See `Membership`; or ``no-raft-port``.
            Unreachable: It may have been, or still be, committed. Asking again does no harm.
        """
        await self.read(partial(self._running_core().change, name, seat))
        await self.barrier()

    def compact(self) -> None:
        """Write a snapshot and trim the journal soon, whatever the limits say."""
        core = self._running_core()
        core.call(core.compact)

    # Read without waiting.

    @property
    def is_leader(self) -> bool:
        """Whether this coordinator leads, as far as it can know, and its state holds all that was committed before.

        There may already be a newer leader, for at most `leader_fallback`. So act through `submit`: it succeeds only at
        the real one.
        """
        view = self._view
        fresh = time.monotonic() - view.ticked_at < self.config.timing.leader_fallback
        return view.leads and fresh and self._core is not None and self.fatal is None

    @property
    def leader(self) -> CoordinatorId | None:
        """The last known leader."""
        return self._view.leader

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._view.term

    @property
    def is_ready(self) -> bool:
        """Whether the state has caught up since the start, and the thread works."""
        view = self._view
        fresh = time.monotonic() - view.ticked_at < READY_TICK_AGE_SECONDS
        return self.fatal is None and self._core is not None and view.ready and fresh

    @property
    def address(self) -> str | None:
        """Where this coordinator listens for the others; None in a group of one."""
        return None if self._core is None else self._core.transport.address

    def on_leadership(self, callback: Callable[[bool, int], None]) -> None:
        """Have `callback` called with (leads now, term) at each change. Register before `start`."""
        self._on_leadership.append(callback)

    def status(self) -> dict[str, Any]:
        """Return figures for the status API and metrics. Safe to call at any time."""
        core = self._core
        status: dict[str, Any] = {
            "id": self.config.id,
            "leader": self.leader,
            "is_leader": self.is_leader,
            "term": self.term,
            "ready": self.is_ready,
            "tick_age_ms": round((time.monotonic() - self._view.ticked_at) * 1000),
            "submitted": len(self._submitted),
            "fatal": None if self.fatal is None else str(self.fatal),
        }
        if core is not None:
            status |= core.status()
        return status

    # In the service's loop.

    def _running_core(self) -> _Core:
        if self._core is None or self.fatal is not None:
            raise Refused("stopped", "this coordinator's Raft is not running")
        return self._core

    async def _propose(self, command: str, timeout: float) -> str:
        core = self._running_core()
        if why := core.space.wait_reason:
            raise Refused("disk-full", f"this coordinator's journal is waiting for disk space ({why})")
        if len(self._submitted) >= RAFT_SUBMITTED_MAX:
            raise Refused("queue-full", "too many commands are already queued")
        number = next(self._numbers)
        future: asyncio.Future[tuple[str | None, int]] = asyncio.get_running_loop().create_future()
        self._submitted[number] = future
        core.call(partial(core.propose, number, command))
        try:
            async with asyncio.timeout(timeout):
                result, reason = await future
        except TimeoutError:
            raise Unreachable(f"no outcome within {timeout} s; the command may be applied later") from None
        finally:
            self._submitted.pop(number, None)
        if reason == FAIL_REASON.SUCCESS:
            assert result is not None, "apply returns text"
            return result
        if reason in _CERTAINLY_NOT_APPLIED:
            raise Refused(*_CERTAINLY_NOT_APPLIED[reason])
        raise Unreachable("the leader changed; the command may have been applied")

    def _answered(self, number: int, result: str | None, reason: int) -> None:
        future = self._submitted.get(number)
        if future is not None and not future.done():
            future.set_result((result, reason))

    def _fail_submitted(self) -> None:
        for number in list(self._submitted):
            self._answered(number, None, FAIL_REASON.UNKNOWN_OUTCOME)

    def _leadership_changed(self, leads: bool, term: int) -> None:  # noqa: FBT001 - the callbacks' own signature
        for callback in self._on_leadership:
            callback(leads, term)

    def _ended(self, error: BaseException) -> None:
        self.fatal = error
        self._fail_submitted()
        if self._on_fatal is not None:
            self._on_fatal(error)

    # Between the threads.

    def _run_thread(self, started: asyncio.Future[_Core]) -> None:
        assert self._service_loop is not None, "start sets it"
        loop = asyncio.new_event_loop()
        try:
            loop.run_until_complete(self._run(loop, started))
        finally:
            loop.close()

    async def _run(self, loop: asyncio.AbstractEventLoop, started: asyncio.Future[_Core]) -> None:
        core = _Core(self, loop)
        try:
            core.open()
        except BaseException as error:  # noqa: BLE001 - handed to `start`
            await core.close()
            self._post([partial(_set_exception, started, error)])
            return
        self._post([partial(_set_result, started, core)])
        await core.run()

    def _post(self, deliveries: list[Callable[[], None]]) -> None:
        """Have these called in the service's loop, in order."""
        assert self._service_loop is not None, "start sets it"
        try:
            self._service_loop.call_soon_threadsafe(_call_all, deliveries)
        except RuntimeError:
            logger.debug("dropping Raft callbacks, because the service's event loop is closed")


class _Core:
    """Everything that lives in the Raft thread."""

    def __init__(self, group: RaftGroup, loop: asyncio.AbstractEventLoop) -> None:
        self._group = group
        self._config = group.config
        self._loop = loop
        self._deliveries: list[Callable[[], None]] = []
        self._proposed: dict[int, None] = {}
        self._tick_scheduled = False
        self._idle: asyncio.TimerHandle | None = None
        self._last_housekeeping_at = 0.0
        self._ended = loop.create_future()
        self._lock: int | None = None
        self._announced_leading = self._raw_leads = False
        self._announced_term = 0
        self._resigned = False
        self._members: Members | None = None
        self.space = DiskSpace(self._resign)
        self._replica: Replica | None = None
        self.transport = TlsTransport(self._config, loop, traffic=self.tick_soon, failed=self.fail)

    def open(self) -> None:
        """Open folder, journal, snapshot and socket. If one fails, nothing is left open."""
        folder = self._config.folder
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = _lock(folder)
        except OSError as error:
            raise ConfigError("data_dir", f"{folder} cannot be used: {error.strerror}") from error
        if self._config.peers:
            self.transport.bind()
        self.space.may_wait = True
        self._replica = Replica(
            coordinator=self._config.id,
            members=self._config.members,
            cluster=str(self._config.cluster),
            files=FolderFiles(folder, self.space),
            transport=self.transport,
            timing=self._config.timing,
            apply=self._group._apply,  # noqa: SLF001 - the two halves of one thing
            snapshot=self._group._snapshot,  # noqa: SLF001
            restore=self._restore,
            applied=self._applied,
            now=time.monotonic,
            compact_entries=self._config.compact_entries,
            compact_seconds=self._config.compact_seconds,
            where=str(folder),
            rejoin=self._config.rejoin,
            join=self._config.join,
            seats=self._config.seats,
        )
        self.transport.start(self._replica)
        self._tick()

    async def run(self) -> None:
        """Run until `stop` or a failure."""
        try:
            await self._ended
        finally:
            await self.close()

    async def close(self) -> None:
        """Close everything."""
        self.transport.destroy()
        await self.transport.wait_closed()
        if self._idle is not None:
            self._idle.cancel()
        if self._replica is not None:
            self._replica._doDestroy()  # noqa: SLF001 - the library's own end
            pinned.close_notifier(self._replica)
            self._replica = None
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    # Called from the service's thread.

    def call(self, function: Callable[[], None]) -> None:
        """Run `function` in this thread soon."""
        try:
            self._loop.call_soon_threadsafe(function)
        except RuntimeError:
            raise Refused("stopped", "this coordinator's Raft is not running") from None

    # In this thread.

    def stop(self) -> None:
        """Shut down gracefully."""
        if not self._ended.done():
            self._ended.set_result(None)

    def fail(self, error: BaseException) -> None:
        """End because the state may be incomplete. There is no tick, sync or message after this."""
        if self._ended.done():
            return
        # A disk error needs only a message for the operator. Anything else is a bug, and needs a traceback.
        trace = None if isinstance(error, StoreError) else error
        logger.critical("coordinator %s: Raft is stopping: %s", self._config.id, error, exc_info=trace)
        self._ended.set_result(None)
        self._deliveries.clear()
        self.transport.destroy()
        self._group._post([partial(self._group._ended, error)])  # noqa: SLF001

    def deliver(self, function: Callable[[], None]) -> None:
        """Have `function` called in the service's loop, after the next sync."""
        self._deliveries.append(function)

    def compact(self) -> None:
        """Snapshot at the next tick."""
        if self._replica is not None:
            self._replica.forceLogCompaction()
            self.tick_soon()

    def change(self, name: str, seat: Seat | None) -> None:
        if self._replica is None or self._ended.done():
            raise Refused("stopped", "this coordinator's Raft is not running")
        if seat is None:
            self._replica.membership.remove(name)
            return
        try:
            self.transport.bind()
        except ConfigError as error:
            raise Refused("no-raft-port", f"{self._config.id} cannot listen for other coordinators: {error}") from None
        self._replica.membership.add(name, seat)

    def propose(self, number: int, command: str) -> None:
        """Give a command to the library."""
        if self._replica is None or self._ended.done():
            self._group._post([partial(self._group._answered, number, None, FAIL_REASON.MISSING_LEADER)])  # noqa: SLF001
            return
        self._proposed[number] = None
        self._replica.apply(command, callback=partial(self._answered, number))
        self.tick_soon()

    def tick_soon(self) -> None:
        """Tick in this round of the loop: once, however often this is called."""
        if not self._tick_scheduled:
            self._tick_scheduled = True
            self._loop.call_soon(self._tick)

    def _tick(self) -> None:
        self._tick_scheduled = False
        if self._idle is not None:
            self._idle.cancel()
        if self._ended.done() or self._replica is None:
            return
        try:
            self._replica.doTick(0.0)
            self._replica.store.check()
            synced = self.transport.flush()  # before any delivery, so that the service sees only durable results
            self.transport.follow()
            if self._resigned:
                self._resigned = False
                pinned.step_down(self._replica)
            self._publish(self._replica)
            now = self._loop.time()
            if now - self._last_housekeeping_at > HOUSEKEEPING_SECONDS:
                self._last_housekeeping_at = now
                self._housekeep(self._replica)
        except Exception as error:  # noqa: BLE001 - the driver's edge: the library's state may be torn
            self.fail(error)
            return
        if self._deliveries:
            deliveries = self._deliveries
            self._deliveries = []
            self._group._post(deliveries)  # noqa: SLF001
        if synced and not self._replica.otherNodes:
            self.tick_soon()  # In a group of one, no acknowledgement will trigger the tick that commits the entry.
        self._idle = self._loop.call_later(IDLE_TICK_SECONDS, self._tick)

    def _resign(self) -> None:
        """Give up leadership while a write waits for disk space. The library steps down after its current tick."""
        if not (self._config.peers if self._replica is None else self._replica.otherNodes):
            return
        self._resigned = True
        self._group._view = _View(term=self._group.term, ticked_at=self._group._view.ticked_at)  # noqa: SLF001
        if self._announced_leading:
            self._announced_leading = False
            self._group._post([partial(self._group._leadership_changed, False, self._announced_term)])  # noqa: FBT003, SLF001

    def _publish(self, replica: Replica) -> None:
        raw_leads = bool(replica._isLeader())  # noqa: SLF001 - the library's own name for it
        leads = replica.leads
        leader = replica._getLeader()  # noqa: SLF001 - the library's own name for it
        term = int(replica.raftCurrentTerm)
        self._group._view = _View(  # noqa: SLF001
            leads=leads,
            leader=None if leader is None else CoordinatorId(leader.id),
            term=term,
            ready=bool(replica.isReady()),
            ticked_at=time.monotonic(),
        )
        if (members := replica.membership.current) is not self._members:
            self._members = members
            seats = {name: self._config.seat(name, seat) for name, seat in members.seats.items()}
            self._group.members = replace(members, seats=seats or dict(self._config.seats))
        # While catching up, a new member may replay the removal of an earlier coordinator with its id.
        self._group.removed = replica.membership.role == "leaving" and not replica.journal.rejoining
        if self._raw_leads and not raw_leads:
            # The next leader decides about these commands. The library would let their callers wait forever.
            for number in list(self._proposed):
                self._answered(number, None, FAIL_REASON.LEADER_CHANGED)
        self._raw_leads = raw_leads
        if leads != self._announced_leading or (leads and term != self._announced_term):
            if leads and self._announced_leading:
                self.deliver(partial(self._group._leadership_changed, False, self._announced_term))  # noqa: FBT003, SLF001
            self._announced_leading = leads
            self._announced_term = term
            self.deliver(partial(self._group._leadership_changed, leads, term))  # noqa: SLF001

    def _housekeep(self, replica: Replica) -> None:
        self.transport.check()
        pinned.forget_callbacks(replica)

    def status(self) -> dict[str, Any]:
        """Numbers for `RaftGroup.status`; reads plain integers only, so any thread may call it."""
        replica = self._replica
        if replica is None:
            return {}
        matched = pinned.match_index_of(replica)
        peers = [CoordinatorId(peer) for peer in replica.membership.peers]
        return {
            "applied": int(replica.raftLastApplied),
            "commit": int(replica.raftCommitIndex),
            "log_entries": len(replica.journal),
            "journal_bytes": replica.journal.size,
            "journal_syncs": replica.journal.synced_count,
            "disk_full": self.space.wait_reason,
            "rejoining": replica.journal.rejoining,
            "snapshot_at": replica.store.last_index,
            "peers": {
                peer: {
                    "connected": self.transport.connected(peer),
                    "acknowledged": int(matched.get(pinned.Member(peer), 0)) if self._raw_leads else None,
                }
                for peer in peers
            },
            "guards": dict(replica.guards.counts),
            "rejoining_peers": [peer for peer in peers if self.transport.rejoins(peer)],
            "certificates": dict(self.transport.certificates),
            "refused_connections": dict(self.transport.refused),
        }

    def _applied(self, command: str, result: str) -> None:
        self.deliver(partial(self._group._on_applied, command, result))  # noqa: SLF001

    def _restore(self, state: str) -> None:
        self._group._restore(state)  # noqa: SLF001
        if self._group._on_restored is not None:  # noqa: SLF001
            self.deliver(partial(self._group._on_restored, state))  # noqa: SLF001

    def _answered(self, number: int, result: str | None, reason: int) -> None:
        if number in self._proposed:
            del self._proposed[number]
            self.deliver(partial(self._group._answered, number, result, reason))  # noqa: SLF001


def _lock(folder: Any) -> int:  # noqa: ANN401 - a Path; imported for types only
    """Lock the folder for this process. The lock ends with the process, however that ends."""
    handle = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(handle, 32, 0).decode("ascii", "replace").strip()
        os.close(handle)
        raise ConfigError("data_dir", f"{folder} is in use by process {owner or '?'}") from None
    os.ftruncate(handle, 0)
    os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
    return handle


def _call_all(functions: list[Callable[[], None]]) -> None:
    for function in functions:
        try:
            function()
        except Exception:
            # A bug in one callback must not keep the others from being called.
            logger.exception("a Raft callback of the service raised an exception")


def _set_result(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _set_exception(future: asyncio.Future[Any], error: BaseException) -> None:
    if not future.done():
        future.set_exception(error)
