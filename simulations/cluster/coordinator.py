"""A simulated coordinator: the production ledger, leader state machine, `Driver` and connection hub.

The replicated log, sockets, store, threads and clocks are simulated. A crash loses the process's memory but not the
committed log. After a restart the coordinator loads its latest ledger snapshot and reapplies the later entries.
In names, a *line* is a control connection.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from msgspec.structs import replace

from coordinator.leader.ages import Ages
from coordinator.leader.collector import Pace
from coordinator.leader.events import (
    AssembleCut,
    CutAssembled,
    ForsakeManifest,
    ManifestRefused,
    ManifestStored,
    ParticipantBusy,
    PolicyChanged,
    SnapshotsUnreadable,
)
from coordinator.leader.fences import StoreFence
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger
from coordinator.policy import PolicySettings
from coordinator.runtime.driver import REQUEST_SECONDS_MAX, Clock, Driver
from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.participants.probes import REQUEST_SECONDS
from protocol.epochs.digests import digest, snapshot_key
from protocol.errors import Refused, Unreachable
from protocol.ids import Instant
from protocol.limits import SILENCE_NS
from simulations.cluster.driver_checks import check_one_connection
from simulations.cluster.loop import DriverLoop, Killed
from simulations.cluster.sockets import ServerSocket
from simulations.cluster.stores import ProcessStore
from simulations.cluster.threads import SimulatedThreads
from simulations.faults.operators.asking import pass_entry_points
from simulations.oracles.refusals import Refusals, Request
from simulations.oracles.reports import ReportOracle
from simulations.oracles.stored.corruption import check_noticed
from simulations.oracles.stored.heads import HeadsRead
from simulations.workloads.external.bank import SinkFence
from simulations.world.event_queue import Process
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from coordinator.leader.events import CutRefused, Effect, Event
    from coordinator.leader.fences import Fence
    from coordinator.runtime.driver import Group
    from coordinator.runtime.participants.probes import ProbeResult
    from protocol.control.busy import Busy
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.lines import ControlLine
    from simulations.options import Options


COMPACTED_EVERY: Final = 32
"""Entries between two compactions."""
PACE = Pace(epochs=1, pause_ns=100_000_000, retry_ns=500_000_000, period_ns=1_000_000_000, empty_rounds=8)
"""Garbage collection runs almost continuously, since a run lasts seconds. A put may arrive five periods late."""


class ProcessClock(Clock):
    """The virtual clock of a coordinator process."""

    def __init__(self, process: CoordinatorProcess) -> None:
        self._process = process

    def now(self) -> Instant:
        return Instant(self._process.now)

    def wall(self) -> int:
        return self._process.cluster.wall(self._process.name)


class WatchedLeader:
    """Wraps the leader state machine and reports its events to the trace and the oracles."""

    def __init__(self, leader: Leader, process: CoordinatorProcess) -> None:
        self._leader = leader
        self._process = process
        self._reports = ReportOracle(process.ledger)
        self._forsaking: set[int] = set()
        """Epochs that the leader has tried to abandon by writing a tombstone in place of the manifest."""

    def step(self, event: Event, now: Instant) -> tuple[Effect, ...]:
        effects = self._leader.step(event, now)
        process = self._process
        if process.alive:
            process.cluster.trace.note(process.now, process.name, type(event).__name__, event, b"%d" % len(effects))
            self._reports.stepped(event, effects, now, leads=self._leader.leading)
            if process.cluster.options.refusals:
                process.refusals.stepped(event, effects)
                pass_entry_points(process, event, effects)
            self._probe(event, effects)
        return effects

    def _probe(self, event: Event, effects: tuple[Effect, ...]) -> None:
        if type(event) is ManifestRefused:
            self._process.cluster.probes.hit("manifest.refused")
        elif type(event) is ManifestStored and event.epoch in self._forsaking:
            self._process.cluster.probes.hit("epoch.found_stored")
        for effect in effects:
            if type(effect) is ForsakeManifest:
                self._forsaking.add(effect.epoch)

    @property
    def leading(self) -> bool:
        return self._leader.leading

    def __getattr__(self, name: str) -> object:
        """Delegate the other attributes, which the API reads."""
        return getattr(self._leader, name)


class WatchedDriver(Driver):
    """The production driver, extended to report its store reads to the oracles."""

    process: CoordinatorProcess
    heads: HeadsRead
    _leaderships = 0
    _at_rest: AssembleCut | None = None

    def leadership_changed(self, leads: bool, term: int) -> None:  # noqa: FBT001 - as its base
        self._leaderships += leads
        super().leadership_changed(leads, term)

    async def _assemble(self, order: AssembleCut) -> None:
        # Check only the first leadership: in later ones the driver has dropped reads that the oracle remembers.
        if self._leaderships == 1 and self.heads.is_at_rest(order.request, self.process.ledger.state.committed):
            self._at_rest = order
        await super()._assemble(order)

    def _assemble_now(self, order: AssembleCut) -> CutAssembled | CutRefused | SnapshotsUnreadable:
        cluster = self.process.cluster
        rotten = self.process.store.corrupt_reads
        rotten.clear()
        self.process.store.keys_read.clear()
        result = super()._assemble_now(order)
        if rotten:
            cluster.rotten_reads.add(order.epoch)
            cluster.probes.hit("rot.noticed_by_assembler")
        if isinstance(result, CutAssembled):
            # A corrupt read of the member table counts as detected, because the table is rewritten.
            rewritten_key = snapshot_key(digest(result.table)) if result.table else ""
            check_noticed(cluster, order.epoch, [key for key in rotten if key != rewritten_key])
            if cluster.options.bucket:
                self.heads.passed(order.request, self.process.store.keys_read, at_rest=order is self._at_rest)
        return result


class SimulatedGroup:
    """The replicated log as the driver uses it."""

    def __init__(self, process: CoordinatorProcess) -> None:
        self._process = process
        self._waiting: dict[tuple[str, int], list[asyncio.Future[str]]] = {}

    async def submit(self, command: str, timeout: float) -> str:
        process = self._process
        client, number = json.loads(command)["id"]
        identity = (str(client), int(number))
        future: asyncio.Future[str] = process.loop.create_future()
        self._waiting.setdefault(identity, []).append(future)
        process.cluster.log.submit(process, command, identity)
        try:
            async with asyncio.timeout(timeout):
                return await future
        except TimeoutError:
            raise Unreachable(f"no answer within {timeout:.0f} s") from None
        finally:
            waiting = self._waiting[identity]
            waiting.remove(future)
            if not waiting:
                del self._waiting[identity]

    def answered(self, identity: tuple[str, int], answer: str | Exception) -> None:
        """Complete the pending submissions of a command with its result or error."""
        for future in self._waiting.get(identity, ()):
            if not future.done():
                if isinstance(answer, str):
                    future.set_result(answer)
                else:
                    future.set_exception(answer)


class CoordinatorProcess(Process):
    """One process of a coordinator."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        name: str,
        number: int,
        dump: tuple[str, int] | None,
        place: str = "",
        is_sole_leader: Callable[[int], bool] | None = None,
    ) -> None:
        """Create the process.

        Args:
            cluster: The cluster that it belongs to.
            name: The coordinator id.
            number: The instance number, counting starts from 1.
            dump: A ledger snapshot, and the number of entries that it covers.
            place: The participant in which it runs as a thread, or "" if it has its own machine.
            is_sole_leader: See `Leader`.
        """
        super().__init__(cluster.world, stream(cluster.options.seed, f"coordinator:{name}"), name)
        self.cluster = cluster
        self.place = place or name
        options = cluster.options
        self.ledger = Ledger(cluster.name)
        self.applied = 0
        if dump is not None:
            self.ledger.load(dump[0])
            self.applied = dump[1]
        self.entries_at_start = len(cluster.log.entries)
        """Entries that were in the log when it started."""
        self._compacted = self.applied
        self.machine = Leader(
            self.ledger,
            coordinator=self.place,
            client=f"{name}.{number}",
            policy=PolicySettings(
                kind=options.policy,
                after_turns=50,
                overhead_percent=10,
                min_interval_ns=options.interval_ns // 2,
                max_interval_ns=2 * options.interval_ns,
                interval_ns=options.interval_ns,
                pause_ns=options.pause_ns,
                deadline_ns=options.deadline_ns,
                max_concurrent=options.max_concurrent,
                recovery=_recovery_policy(options),
                durability="turn" if options.turns else "epoch",
                silence_timeout_ns=options.lease_ns if options.one_url else SILENCE_NS,
                takeover_after_ns=options.takeover_ns,
                max_rollbacks=0,
                keep_history_ns=options.history << 61,
                fallback="refuse" if options.refuse and options.mutant != "policy-ignored" else "newest-good",
            ),
            lease_ns=0 if options.one_url else options.lease_ns,
            fences=cluster.fences,
            fork=None if cluster.forked is None else cluster.forked.fork,
            identity=cluster.identity,
            ages=Ages(cluster.ages.get(name)),
            collects=PACE if options.collects else None,
            effect_leases=options.leases,
            in_database=options.brisk,
            is_sole_leader=is_sole_leader,
        )
        self.refusals = Refusals(self)
        self.lines: dict[int, ControlLine] = {}
        self.leads_in: int | None = None
        """Term of the leadership that the machine knows of."""
        seed = cluster.options.seed
        self.loop = DriverLoop(cluster, self, stream(seed, f"loop:{name}:{number}"))
        random = stream(seed, f"threads:{name}:{number}")
        self.loop.threads = SimulatedThreads(cluster, self, random, 1)
        self.sockets: dict[int, ServerSocket] = {}
        self.group = SimulatedGroup(self)
        self.store = ProcessStore(cluster, name, number)
        self.driver = WatchedDriver(
            cast("Leader", WatchedLeader(self.machine, self)),
            self._make_group(number),
            self.store,
            cluster.keys,
            clock=ProcessClock(self),
            leader_url=self._leader_url,
            crashed=self._crashed,
            fences=self._fences(),
            threads=lambda count, _: SimulatedThreads(cluster, self, random, count),
            probe=self._probe_address,
            request_liveness=self._request_liveness,
            keep_ages=self._keep_ages,
        )
        self.driver.process, self.driver.heads = self, HeadsRead(cluster.probes)
        self.driver.collecting.repack_bytes_min = 0
        self.number = number
        self.stopping = False
        self._hub_counts: dict[str, int] = {}
        """Last seen values of the hub's counters. Each increase is reported as a coverage probe."""
        self.service = None if cluster.api is None else cluster.api.service(self)

    def _make_group(self, _number: int, /) -> Group:
        return self.group

    def _keep_ages(self, since: Mapping[str, int]) -> None:
        if not self.cluster.options.one_url:  # a worker has no disk for them
            self.cluster.ages[self.name] = dict(since)

    async def _probe_address(self, address: str) -> ProbeResult:
        await asyncio.sleep(self.cluster.probe_latency_ns() / 1e9)
        return self.cluster.probe_address(self.name, address)

    async def _request_liveness(self, address: str) -> ProbeResult:
        cluster = self.cluster
        name = address.removeprefix("ws://").partition(":")[0]
        deadline = self.now + int(REQUEST_SECONDS * 1e9)
        await asyncio.sleep(cluster.probe_latency_ns() / 1e9)
        while self.now < deadline:
            # A process that joins while another worker recovers its log does not own its name yet.
            processes = [
                process
                for process in (cluster.processes.get(name), *cluster.fleet.duplicates)
                if process and process.name == name
            ]
            is_blocked = name in cluster.fleet.unreachable or cluster.control_blocked(name, self.name)
            if not is_blocked and any(process.alive and process.asleep is None for process in processes):
                return "listens"
            await asyncio.sleep(REQUEST_SECONDS / 20)
        return ""

    def _fences(self) -> dict[str, Fence]:
        cluster = self.cluster
        fences: dict[str, Fence] = {"store": StoreFence(self.store, cluster.name)}
        if "receipts" in cluster.fences:
            fences["receipts"] = SinkFence(cluster)
        return fences

    def point(self, name: str) -> None:
        """Pass a failpoint, where an armed fault may kill the process."""
        self.cluster.probes.point(name, self.name)

    def die(self) -> None:
        super().die()
        self.loop.drop()
        unwritten = (self.driver._ages or {}).keys() - self.cluster.ages.get(self.name, {})  # noqa: SLF001 - on their way to its disk
        self.cluster.oracles.history.notes_lost(self.name, unwritten)
        # Coroutines are closed at the end of the run. What they do then must not begin anything.
        self.driver._dead = True  # noqa: SLF001 - a process that is gone takes no events

    def _crashed(self, error: BaseException) -> None:
        if self.alive and not isinstance(error, Killed):
            self.loop.fail(error)

    def _leader_url(self) -> str:
        name = self.cluster.log.hint(self)
        return f"http://{name}:1" if name else ""

    def feed(self, event: Event) -> None:
        """An operator's request, as the API gives it to the driver."""
        if isinstance(event, Request | PolicyChanged):
            self.loop.create_task(self._ask(event), name="request").add_done_callback(self._handler_finished)
        else:
            self.loop.call_soon(self.driver.feed, event)

    async def _ask(self, event: Request | PolicyChanged) -> None:
        result = await self.driver.ask(lambda request: replace(event, request=request), REQUEST_SECONDS_MAX)
        self.cluster.answers[event.request] = result
        self.cluster.probes.hit(f"request.{result.get('code', 'done')}")

    # --- the log ------------------------------------------------------------------------------------------------------

    def apply_through(self, index: int) -> None:
        """Schedule applying the first `index` log entries, in log order."""
        self.loop.call_soon(self._apply, index)

    def _apply(self, index: int) -> None:
        log = self.cluster.log
        while self.alive and self.applied < index and not log.isolated.get(self.name):
            text = log.entries[self.applied]
            self.entry_applied(text, self.ledger.apply(text), old=self.applied < self.entries_at_start)

    def entry_applied(self, text: str, answer: str, *, old: bool) -> None:
        """Notify the ground truth, the driver and the API that the ledger has applied the next entry."""
        log = self.cluster.log
        command = log.commands[self.applied]
        result = log.result_of(answer)
        self.applied += 1
        self.cluster.truth.entry_applied(self, command, result)
        self.driver.pass_applied(text)
        identity = (str(command["id"][0]), int(command["id"][1]))
        self.driver.command_applied(identity, result, old=old)
        self.group.answered(identity, answer)
        if self.service is not None:
            self.service.entry_applied(text, result)

    def entries_arrived(self, index: int) -> None:
        """The log has this many entries now: write them to the journal, then apply them."""
        self.point("journal.before_sync")
        if self.alive:
            self.point("journal.after_sync")
        if self.alive:
            self.apply_through(index)
        if self.alive and self.applied - self._compacted >= COMPACTED_EVERY:
            self._compact()

    def _compact(self) -> None:
        """Write a snapshot of the ledger, and a journal without its entries. The process may die at each step."""
        self._compacted = self.applied
        dump = (self.ledger.dump(), self.applied)
        for step in ("journal.before_rewrite", "file.before_rename", "file.after_rename", "journal.after_rewrite"):
            if step == "file.after_rename":
                self.cluster.keep_dump(self.name, dump)
            self.point(step)
            if self.is_gone():
                return

    def install(self, leader: CoordinatorProcess) -> None:
        """Install the leader's snapshot instead of entries that it has compacted."""
        if self.leads_in is None and leader.alive and leader.applied > self.applied:
            self.ledger.load(leader.ledger.dump())
            self.applied = leader.applied
            self.cluster.probes.hit("log.snapshot_installed")
            if self.service is not None:
                self.service.replica_changed()

    def became_leader(self, term: int, index: int) -> None:
        """Catch up to `index`, then take over as leader."""
        self.apply_through(index)
        self.loop.call_soon(self._leads, term)

    def _leads(self, term: int) -> None:
        self.leads_in = term
        self.driver.leadership_changed(True, term)  # noqa: FBT003 - the shape of the group's callback

    def lost_leadership(self, leader: str, term: int) -> None:
        """Handle the news that another coordinator leads in `term`."""
        self.loop.call_soon(self._lost, term)

    def _lost(self, term: int) -> None:
        if self.leads_in is not None and self.leads_in < term:
            self.leads_in = None
            self.driver.leadership_changed(False, term)  # noqa: FBT003 - as above
        else:
            self.driver.leader_known()

    def leader_known(self, leader: str) -> None:
        """Notify the driver that the leader is known."""
        self.loop.call_soon(self.driver.leader_known)

    def command_refused(self, identity: tuple[str, int]) -> None:
        """A proposal did not get into the log."""
        self.loop.call_soon(self.group.answered, identity, Refused("injected", "injected"))

    def command_ambiguous(self, identity: tuple[str, int]) -> None:
        """It is not known whether a proposal got into the log."""
        self.loop.call_soon(self.group.answered, identity, Unreachable("no answer"))

    def command_overdue(self, identity: tuple[str, int]) -> None:
        """Does nothing, because the driver's own time limits are under test."""

    # --- connections --------------------------------------------------------------------------------------------------

    def connected(self, line: ControlLine) -> None:
        """A participant has connected."""
        try:
            self.driver.hub.admit()
        except ApiError as error:
            line.cut(str(error))
            return
        self.lines[line.number] = line
        socket = self.sockets[line.number] = ServerSocket(line, self.loop)
        bound_to = line.client.process.place  # a recovery worker uses its host's access token
        task = self.loop.create_task(self.driver.hub.run_connection(socket, bound_to=bound_to), name="conversation")
        task.add_done_callback(self._handler_finished)

    def _handler_finished(self, task: asyncio.Future[Any]) -> None:
        # As in aiohttp, a timeout or a disconnected client is not a bug in the handler.
        for name, count in self.driver.hub.counts.items():
            if count > self._hub_counts.get(name, 0):
                self._hub_counts[name] = count
                self.cluster.probes.hit(f"hub.{name}")
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, Killed | TimeoutError | ConnectionError):
            self.loop.fail(error)

    def message_arrived(self, line: ControlLine, data: bytes) -> None:
        """A message of a participant has arrived."""
        socket = self.sockets.get(line.number)
        if socket is not None:
            socket.arrived(data)
            check_one_connection(self.name, self.driver.hub)

    def report_busy(self, session: int, message: Busy) -> None:
        """Deliver a watchdog's liveness report for a session to the hub and the leader, as the API does."""
        self.loop.call_soon(self.driver.hub.busy, session, message)
        self.feed(ParticipantBusy(session=session))

    def disconnected(self, line: ControlLine, reason: str) -> None:
        """A connection is gone."""
        self.lines.pop(line.number, None)
        socket = self.sockets.pop(line.number, None)
        if socket is not None:
            socket.lost(reason)

    # --- graceful shutdown --------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Start a graceful shutdown, as on SIGTERM."""
        if not self.stopping:
            self.stopping = True
            stop = self._stop if self.service is None else self.service.stop
            self.loop.create_task(stop(), name="stop").add_done_callback(self._stopped)

    async def _stop(self) -> None:
        """Shut the components down in the same sequence as `Service`."""
        self.driver.hub.end()
        await self.driver.close()

    def _stopped(self, task: asyncio.Future[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, Killed):
            self.loop.fail(error)
            return
        self.cluster.coordinator_stopped(self)


def _recovery_policy(options: Options) -> Literal["auto", "manual", "off"]:
    if not options.recovery:
        return "off"
    return "manual" if options.by_hand else "auto"
