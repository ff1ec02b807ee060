"""Simulated database connections for participants (`Options.database`). The layers above them are production code.

That code blocks: it holds a lock, waits for responses and sleeps between retries. Work that may have to wait therefore
runs in a real thread, in lockstep with the simulator, so that only one of the two runs at a time. Other work runs
within a single event, which is much cheaper. Calls from the event loop cannot wait, so they get no faults.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextlib import ExitStack
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

from participant.effects import backend
from participant.logs.parts import WriterId
from participant.runtime.execution.steps import ledger_client
from participant.runtime.persistence.ledgers import postgres_ledger
from participant.runtime.persistence.postgres import database, folder
from participant.runtime.workspaces import claims, pages, tree_store
from simulations.cluster.lockstep import Lockstep
from simulations.world.event_queue import MS, SECOND, US
from simulations.world.prng import log_uniform, stream
from simulations.world.storage.local_disk import ROOT
from simulations.world.storage.log_disk import ProcessDied
from simulations.world.storage.step_tables import Failed
from simulations.world.storage.tables import Tables, UnknownStatement

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.world.event_queue import Process
    from simulations.world.storage.database import DatabaseLog
    from simulations.world.storage.step_tables import Rows, Values

URL: Final = "postgresql://simulated/fleet"
_SLOW: Final = 16
"""One in this many jobs is slow even without a fault, so that other events interleave with its statements."""
_SLOW_NS: Final = 30 * MS
_BROKEN_NS: Final = SECOND
"""Maximum delay until a process detects a broken connection, and until the server gets an in-flight statement."""


class Broken(Failed):
    """The server cannot be reached, or the connection has broken."""


class Server:
    """The database of one cluster, and its faults."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.random = stream(cluster.options.seed, "database")
        self.tables = Tables()
        self.writers: dict[str, list[ParticipantProcess]] = {}
        """Participant -> the processes that have become the writer of its log, in order."""
        self.down: list[str] = []
        """Machines that cannot reach the database; "" means all."""
        self.break_rate = 0
        """Probability, per 1,000, that a connection breaks during a statement."""
        self.hanging: list[Future[None]] = []
        """One future per statement that is waiting for an outage to end."""
        self._threads: list[_Thread] = []
        """Unfinished lockstep threads."""

    def apply(self, stack: ExitStack) -> None:
        """Patch the product to use these connections, virtual time and seeded identifiers."""
        cluster = self.cluster
        random = Random(f"{cluster.options.seed} {cluster.name}")  # noqa: S311 - not a secret
        seeded_secrets = SimpleNamespace(
            token_hex=lambda size: random.randbytes(size).hex(), randbits=random.getrandbits, urandom=random.randbytes
        )

        locks = SimpleNamespace(RLock=_Lock, Lock=_Lock)

        def wall() -> int:
            return cluster.wall("" if cluster.acting is None else cluster.acting.place)

        for module, name, value in (
            (database, "connection_to", self._connect),
            # These hold locks across statements. A real lock would block the simulator while its holder is paused.
            *((owner, "threading", locks) for owner in (database, claims, pages, tree_store)),
            (database, "time", SimpleNamespace(monotonic=lambda: cluster.world.now / SECOND, sleep=self._sleep)),
            (folder, "_refuse_own_log", lambda _: None),
            (folder.DatabaseFolder, "_make", _without_local_files),
            (database, "secrets", seeded_secrets),
            (postgres_ledger, "secrets", seeded_secrets),
            (ledger_client, "os", seeded_secrets),
            *((target, "time_ns", wall) for target in (backend, ledger_client)),
        ):
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, value)
        stack.callback(self._drop_threads)

    def _connect(self, _url: str) -> Connection:
        process = cast("ParticipantProcess | None", self.cluster.acting)
        if process is None:
            raise ProcessDied
        log = cast("DatabaseLog", self.cluster.disk_of(process.name))
        self.tables.logs[f"{self.cluster.name}/{process.name}"] = log.rows
        return Connection(self, process, log)

    def is_down(self, process: Process) -> bool:
        """Whether the database is unreachable from this process."""
        return "" in self.down or process.place in self.down

    def delays(self, process: Process) -> bool:
        """Whether statements of this process are held up by an outage, a retry or a slow answer."""
        return self.is_down(process) or any(thread.process is process and not thread.ended for thread in self._threads)

    def wake_blocked(self) -> None:
        """Wake the blocked statements after an outage."""
        hanging = self.hanging
        self.hanging = []
        for waiter in hanging:
            self.cluster.world.after(self.random.below(200 * MS), self.random, waiter.set_result, None)

    def heal(self) -> None:
        """End all faults."""
        self.down = []
        self.break_rate = 0
        self.wake_blocked()

    # --- threads ------------------------------------------------------------------------------------------------------

    def needs_thread(self, process: Process) -> bool:
        """Whether a process's next job needs a lockstep thread, for example because another one may hold the lock."""
        if process.name not in self.cluster.participants:
            return False
        self._threads = [thread for thread in self._threads if not thread.ended]
        if self.is_down(process) or self.break_rate or any(thread.process is process for thread in self._threads):
            return True
        return not self.cluster.healing and self.random.chance(1, _SLOW)

    def run(self, process: Process, work: Callable[[], Any], on_result: Callable[[Any], None]) -> None:
        """Start `work` in a lockstep thread. `on_result` receives its result, unless the process dies first."""
        thread = _Thread(cast("ParticipantProcess", process), work)
        self._threads.append(thread)
        thread.future.add_done_callback(lambda ended: on_result(ended.result()))
        thread.advance()

    def _sleep(self, seconds: float) -> None:
        over: Future[None] = Future()
        self.cluster.world.after(round(seconds * SECOND), self.random, over.set_result, None)
        _wait_for(over)

    def _drop_threads(self) -> None:
        while self._threads:
            self._threads.pop().drop()


class Connection:
    """Replaces `protocol.postgres.connection.Connection`."""

    error = Failed
    where = URL

    def __init__(self, server: Server, process: ParticipantProcess, log: DatabaseLog) -> None:
        self._server = server
        self._process = process
        self._log = log
        self.is_open = False

    def open(self) -> None:
        """Connect, unless there is an outage."""
        if _in_lockstep_thread() and self._server.is_down(self._process):
            self._server.cluster.probes.hit("database.refused")
            raise Broken("connection refused")
        self.is_open = True

    def close(self) -> None:
        """Disconnect. A statement that is on its way may still arrive."""
        self.is_open = False

    def explain(self, error: Exception) -> tuple[str, bool, bool]:
        """Return an error's text, whether it is transient, and whether startup should wait for it to clear."""
        return str(error), isinstance(error, Broken), isinstance(error, Broken)

    def execute(self, statement: str, values: Values) -> Rows:
        """Send a statement. Once sent, it can reach the server even if its process dies."""
        server = self._server
        world = self._process.world
        random = self._server.random
        if not self._process.alive:
            raise ProcessDied
        if not _in_lockstep_thread():
            return self._arrives(statement, values)
        while server.is_down(self._process):
            if random.chance(1, 2):
                raise Broken("the server has closed the connection")
            server.cluster.probes.hit("database.silent")
            server.hanging.append(Future())
            _wait_for(server.hanging[-1])
        answer: Future[Rows] = Future()
        if not random.chance(server.break_rate, 1000):
            world.after(log_uniform(random, 100 * US, _SLOW_NS), random, self._answer, answer, statement, values)
            return cast("Rows", _wait_for(answer))
        breaks, arrives = (log_uniform(random, MS, _BROKEN_NS) for _ in range(2))
        if random.chance(1, 4):
            server.cluster.probes.hit("database.statement_lost")
        else:
            server.cluster.probes.hit("database.answer_lost" if arrives < breaks else "database.statement_late")
            world.after(arrives, random, self._answer, Future(), statement, values)
        world.after(breaks, random, answer.set_exception, Broken("the connection is lost"))
        return cast("Rows", _wait_for(answer))

    def _answer(self, answer: Future[Rows], statement: str, values: Values) -> None:
        try:
            answer.set_result(self._arrives(statement, values))
        except Failed as error:
            answer.set_exception(error)

    def _arrives(self, statement: str, values: Values) -> Rows:
        server = self._server
        log = self._log
        before = log.rows.head
        try:
            rows = server.tables.execute(statement, values)
        except Failed:
            server.cluster.probes.hit("database.end_refused")
            raise
        except UnknownStatement as error:
            self._process.loop.fail(error)  # the product would only end this process
            raise
        if (head := log.rows.head) is not None and head.writer and head is not before:
            if before is None or before.writer != head.writer:
                server.writers.setdefault(log.participant, []).append(self._process)
            if log.owner != (owner := WriterId(head.incarnation, head.session)):
                log.take(owner)
        return rows


class _Thread(Lockstep):
    def __init__(self, process: ParticipantProcess, work: Callable[[], Any]) -> None:
        self.process = process
        super().__init__(process.loop, work, 0)

    def advance(self) -> None:
        """Run the thread with access to related loops: a failpoint may also kill recovery workers and coordinators."""
        with ExitStack() as stack:
            for recovery_worker in self.process.cluster.fleet.recovery_workers:
                for process in (recovery_worker, cast("ParticipantProcess", recovery_worker.host)):
                    if process is not self.process:
                        stack.enter_context(process.loop.lent_to(self))
            for worker in (self.process, self.process.host):
                if worker is not None and worker.coordinator is not None:
                    stack.enter_context(worker.coordinator.loop.lent_to(self))
            super().advance()


class _Lock:
    """A reentrant lock for lockstep threads. Calls from the event loop only read, so they bypass it."""

    def __init__(self) -> None:
        self._holders: list[threading.Thread] = []
        self._waiting: list[Future[None]] = []

    def __enter__(self) -> None:
        if _in_lockstep_thread():
            while self._holders and self._holders[0] is not threading.current_thread():
                self._waiting.append(Future())
                _wait_for(self._waiting[-1])
            self._holders.append(threading.current_thread())

    def __exit__(self, *_: object) -> None:
        if _in_lockstep_thread():
            self._holders.pop()
            while self._waiting and not self._holders:
                self._waiting.pop(0).set_result(None)


def _in_lockstep_thread() -> bool:
    return isinstance(threading.current_thread(), _Thread)


def _wait_for(answer: Future[Any]) -> Any:  # noqa: ANN401 - the future's own
    return cast("_Thread", threading.current_thread()).wait_for(answer)


def _without_local_files(instance: folder.DatabaseFolder, _root: Path | None, participant: str) -> None:
    instance.path = ROOT / participant
