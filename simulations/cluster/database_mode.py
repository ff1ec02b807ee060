"""Simulates database mode (`Options.one_url`), where each worker runs a coordinator and the ledger is in the database.

Coordinator ``c2`` is a thread of participant ``p2``: it starts, freezes and dies with it, and shares its database
outages. The production `RowGroup` elects and commits with its real statements, and the production `WorkerControl`
follows the leader.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Executor, Future
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from coordinator import election
from coordinator.outage_detector import OutageDetector
from coordinator.policy import PolicySettings
from coordinator.runtime.database.group import RowGroup
from coordinator.runtime.database.rows import WRITE, LedgerRows
from participant.runtime.network.connection.in_database import LeaderUpdates, WorkerControl
from protocol.control.embedded import CoordinatorStatus
from protocol.errors import StoreError
from protocol.ids import Instant
from protocol.limits import LEAD_NS
from protocol.system.disk_space import SERVER_UNAVAILABLE
from simulations.cluster.coordinator import CoordinatorProcess
from simulations.cluster.database import URL
from simulations.oracles.election import ElectionOracle
from simulations.world.event_queue import MS, SECOND, US
from simulations.world.prng import log_uniform, stream
from simulations.world.replicated_log import ReplicatedLog
from simulations.world.storage.ledger_tables import LedgerTables
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from coordinator.runtime.participants.probes import ProbeResult
    from protocol.postgres.pool import Pool
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.world.storage.step_tables import Rows

_LATENCY_NS: Final = 10 * MS
"""Maximum one-way latency to the database."""
_LATE_NS: Final = 3 * SECOND
"""Maximum delay of a statement whose connection broke. It is long enough for the sender's lease to expire."""


class RowLog(ReplicatedLog):
    """The ledger's tables, with the Raft log's interface for faults and oracles. It runs no elections itself."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster.world, cluster.options, cluster.probes)
        self.tables = LedgerTables()
        self._apart = self._random.pick((4, 16, 64))
        self.oracle = ElectionOracle(self, self._apart)

    def apply(self, stack: ExitStack) -> None:
        """Patch the ledger to write snapshots frequently."""
        stack.callback(setattr, election, "LEDGER_ROWS_APART", vars(election)["LEDGER_ROWS_APART"])
        vars(election)["LEDGER_ROWS_APART"] = self._apart

    def check_leader(self) -> None:
        """Do nothing: workers detect a lost leader themselves."""

    def control(self, process: ParticipantProcess) -> WorkerControl:
        """Create a process's control client. A worker also gets a coordinator; a recovery worker uses its host's."""
        if process.host is None:
            coordinator = process.coordinator = WorkerCoordinator(self, process)
            if (before := self.processes.get(coordinator.name)) is not None:
                process.cluster.end_coordinator(before)  # it may still be giving its lease up
            self.processes[coordinator.name] = coordinator
        worker = cast("WorkerCoordinator", (process.host or process).coordinator)
        return WorkerControl(worker.subscribe(process), "", process.dialer)

    def execute(self, by: WorkerCoordinator, statement: str, values: dict[str, Any]) -> Rows:
        """Execute a statement on the server, and track the entries and leadership that it writes."""
        before = self.tables.head
        rows = self.tables.execute(statement, values, self._world.now)
        if statement is WRITE and self.tables.head is before:
            self._probes.hit("rows.write_refused")
        elif statement is WRITE:
            self.oracle.written(by, before, values)
            self.entries += values["entries"]
            self.commands += map(msgspec.json.decode, values["entries"])
            if (term := self.tables.head["term"]) != self.term:
                self._probes.hit("rows.taken_again" if by is self.leader else "log.elected")
                self.term = term
                self.leader = by
        return rows


class WorkerCoordinator(CoordinatorProcess):
    """One worker's coordinator."""

    def __init__(self, log: RowLog, worker: ParticipantProcess) -> None:
        self.log = log
        self.outage_detector = OutageDetector()
        self._failed_at = -LEAD_NS
        super().__init__(
            worker.cluster,
            f"c{worker.name[1:]}",
            worker.number,
            None,
            place=worker.place,
            is_sole_leader=self._is_sole_leader,
        )
        self._last_published = CoordinatorStatus(urls=(self.rows.election.url,))
        self._listeners: dict[ParticipantProcess, LeaderUpdates] = {}
        self.driver.hub.on_busy_report = lambda name: self.outage_detector.busy(name, self.now)
        load = self.ledger.load

        def loading(text: str) -> None:
            if self.applied:
                self.cluster.probes.hit("log.snapshot_installed")
            self.applied = log.oracle.dumps.get(text, 0)
            load(text)

        self.ledger.load = loading  # type: ignore[method-assign]
        self._rounds = self.loop.create_task(self.rows.run(), name="election")
        self._rounds.add_done_callback(self._stopped)

    def _make_group(self, number: int, /) -> RowGroup:
        executor = _DatabaseExecutor(self, number)
        self.rows = RowGroup(
            LedgerRows(cast("Pool", executor)),
            self.ledger,
            holder=f"{self.place}.{number}",
            now=lambda: self.now,
            thread=executor,
            applied=self._applied,
            leadership=self._leadership,
            candidate=True,
            first_policy=PolicySettings(silence_timeout_ns=self.cluster.options.lease_ns),
            probe=self._probe_api,
            was_contacted=lambda: self.machine.fitness.was_contacted(Instant(self.now)),
        )
        self.rows.election.url = f"http://{self.name}:1"
        return self.rows

    def _is_sole_leader(self, now: int) -> bool:
        return self.rows.election.is_sole_leader(now)

    async def _probe_api(self, url: str) -> ProbeResult:
        await asyncio.sleep(self.cluster.probe_latency_ns() / 1e9)
        other = self.log.processes.get(url.removeprefix("http://").partition(":")[0])
        if other is None or self.cluster.control_blocked(self.place, other.name):
            return ""
        return "listens" if other.alive else "refuses"

    def subscribe(self, process: ParticipantProcess) -> LeaderUpdates:
        """Subscribe a process to leader changes. Each needs its own subscription, because it has its own loop."""
        news = self._listeners[process] = LeaderUpdates()
        news.tell(self._last_published)
        return news

    def _applied(self, entry: str, answer: str, old: bool) -> None:  # noqa: FBT001 - the shape of the group's callback
        self.log.oracle.applies(self, entry)
        if old or not self.rows.leads:
            self.entries_at_start = self.applied + 1  # it learns of the entry late, so it knows its age only roughly
        self.entry_applied(entry, answer, old=old)

    def _leadership(self, leads: bool, term: int) -> None:  # noqa: FBT001 - as above
        if not self.alive:
            return
        if self.leads_in is not None and not leads:
            self.cluster.probes.hit("rows.resigned")
        self.leads_in = term if leads else None
        self.driver.leadership_changed(leads, term)
        self._detect_outage()
        if (news := self.rows.leader_status) != self._last_published:
            self._last_published = news
            for process, listener in self._listeners.items():
                process.enter(cast("Any", process.loop.call_soon), listener.tell, news)

    def _detect_outage(self) -> None:
        head = self.rows.election.head
        failed = bool(self.rows.last_error)
        self.outage_detector.saw(
            head, self.now, self.rows.election.patience_ns, ours=head.holder == self.rows.election.holder, failed=failed
        )
        if failed:
            self._failed_at = self.now
        if self.machine.leading and (lapsed := self.outage_detector.take()) is not None:
            self.cluster.probes.hit("rows.leader_lapsed")
            if self.now - self._failed_at < LEAD_NS // 2:
                self.loop.fail(Violation("I31", f"{self.name} gives workers no time to come back after an outage"))
            self.driver.feed(lapsed)

    def _leader_url(self) -> str:
        return "" if self.rows.other_leader is None else self.rows.other_leader.url

    def apply_through(self, index: int) -> None:
        """Do nothing: this coordinator polls the rows itself."""

    def lost_leadership(self, leader: str, term: int) -> None:
        """Do nothing: this coordinator learns of a new leader from the rows."""

    def stop(self) -> None:
        """Stop after the worker has shut down gracefully."""
        self.stopping = True
        self.loop.call_soon(self.rows.end)


class _DatabaseExecutor(Executor):
    """Acts as a coordinator's database thread and `Pool`. A job runs at the instant when it reaches the server."""

    where = URL

    def __init__(self, process: WorkerCoordinator, number: int) -> None:
        self._process = process
        self._server = process.cluster.fleet.server
        self._random = stream(process.cluster.options.seed, f"rows:{process.name}:{number}")

    def run(self, statement: str, /, **values: object) -> Rows:
        return self._process.log.execute(self._process, statement, values)

    def submit(self, fn: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:  # noqa: ANN401 - the function's own
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        self._later(_LATENCY_NS, self._arrives, future, partial(fn, *args, **more))
        return future

    def _later(self, most_ns: int, action: Callable[..., Any], *arguments: object) -> None:
        process = self._process
        at = max(process.now, process.world.now) + log_uniform(self._random, 100 * US, most_ns)
        process.world.at(at, self._random, action, *arguments)

    def _arrives(self, future: Future[Any], work: Callable[[], Any]) -> None:
        process = self._process
        server = self._server
        random = self._random
        if server.is_down(process):
            if random.chance(1, 2):
                server.hanging.append(Future())
                server.hanging[-1].add_done_callback(lambda _: self._arrives(future, work))
                return
        elif not (server.break_rate and random.chance(server.break_rate, 1000)):
            self._later(_LATENCY_NS, process.enter, future.set_result, work())
            return
        else:
            fate = random.pick(("statement_lost", "answer_lost", "statement_late"))
            process.cluster.probes.hit(f"rows.{fate}")
            if fate == "answer_lost":
                work()
            elif fate == "statement_late":
                self._later(_LATE_NS, work)
            if random.chance(1, 2):
                self._later(SECOND, process.enter, self._arrives, future, work)  # the pool sends it again
                return
        broken = StoreError("open", URL, "the connection is lost", errno_name=SERVER_UNAVAILABLE, definite=False)
        self._later(SECOND, process.enter, future.set_exception, broken)
