"""Runs a participant's sources (`participant.sources`), and decides when they must pause.

A broker holds a backlog at no cost to us, so sources pause long before other input is refused. Only the backlog of the
kinds that a source feeds counts against it. Otherwise an unrelated batch job would stop every stream. The messages of a
waiting agent count only against the splits that feed it, within the limits of posted input.

A queue's record is *saved* once it survives the loss of this worker: in a shared log, or else in a committed epoch.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from participant.machine.events import CALLER_WAITS, EnterTopology
from participant.runtime.api.ingress.waiting_agents import WaitingAgents
from participant.runtime.base.part import Part
from protocol.backoff import Backoff
from protocol.control.alerts import RECORDS_AT_RISK, RECORDS_GONE, SOURCE_UNAVAILABLE, Alert, one_line
from protocol.errors import Overloaded
from protocol.limits import MIB
from protocol.sources import SPLITS_LISTED_MAX, SplitStatus
from protocol.system.python_gc import collect_less, restore_threshold

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from participant.runtime.shared.resources import Resources

BACKLOG_BYTES_MAX: Final = 2 * MIB
"""About 15,000 small messages: enough to keep all step slots busy, and cheap to save in each epoch."""
BACKLOG_SHARE: Final = 32
"""With a smaller ``in_flight_bytes_max``, sources still pause at this fraction of it, before other input is refused."""
_SLICES_PER_CHECK: Final = 8
"""A check may scan all agents in memory, so several slices of turns run between two checks."""
_REUSE_NS_PER_1000_AGENTS: Final = 25_000_000
"""Keeps the scans at about a hundredth of the CPU."""
_STARTUP_NS: Final = 30 * 10**9
_ASK_AGAIN_SECONDS: Final = 1.0
"""A request for an epoch is lost if the leader changes."""
_GENERAL_STALL_AGENTS: Final = 16
"""If a read has fed more agents than this, and all of them wait, then reading on would only fill the memory."""


class Sources(Part):
    """Implements `SourceHost`. `overloaded_elsewhere` returns the kinds and agents for which peers report a backlog."""

    def __init__(
        self,
        core: Core,
        program: Program,
        resources: Resources,
        *,
        gate: InputGate,
        scheduler: TurnScheduler,
        outputs: OutputDelivery,
        overloaded_elsewhere: Callable[[], set[str]],
    ) -> None:
        self._core = core
        self._program = program
        self._gate = gate
        self._scheduler = scheduler
        self._outputs = outputs
        self._overloaded_elsewhere = overloaded_elsewhere
        self._tasks: list[asyncio.Task[None]] = []
        self._started_at = 0
        self._replaced_threshold: int | None = None
        self._unrelated: dict[frozenset[str], tuple[int, int]] = {}
        """For a source's kinds: the bytes in the mailboxes of all other kinds, and when to count them again."""
        self._backlog_bytes_max = min(BACKLOG_BYTES_MAX, gate.backpressure.bytes_max // BACKLOG_SHARE)
        self._waiting = WaitingAgents()
        # In folder mode, the epochs are on the same disk as the log.
        self._log_is_enough = program.alone or resources.shared_log is not None
        self._ingested = self._saved = 0
        """How many inputs were ingested, and how many of them a committed epoch has."""
        self._position = 0
        """The newest position of these inputs in the input log."""
        self._cuts: dict[int, int] = {}
        """`_ingested` at the cut of each open epoch."""
        self._epoch_waiters: list[asyncio.Event] = []
        self.rollbacks = 0
        self.fork = "" if resources.fork is None else core.cluster
        self.dry_run = resources.dry_run
        self.records_steps = resources.effects is not None and not resources.dry_run

    def entered(self, effect: EnterTopology) -> None:
        del effect
        if not self._tasks:
            self._started_at = self._core.clock.now()
            self._tasks = [
                self._core.tasks.spawn(source.start(self), name="source") for source in self._program.sources
            ]
            if self._tasks:
                self._replaced_threshold = collect_less()
        self._refresh()

    def cut(self, epoch: int) -> None:
        if self._gate.position >= self._position:  # after a rollback, logged input enters a little later
            self._cuts[epoch] = self._ingested

    def committed(self, epoch: int) -> None:
        self._saved = max(self._saved, self._cuts.pop(epoch, 0))
        self._wake_epoch_waiters()
        # Shards also change hands between topologies, and an epoch records each move.
        self._refresh()

    def dropped(self, epoch: int) -> None:
        self._cuts.pop(epoch, None)

    def halt(self) -> None:
        self.rollbacks += 1
        self._cuts.clear()
        self._position = 0
        self._wake_epoch_waiters()
        self._refresh()

    def _wake_epoch_waiters(self) -> None:
        for waiter in self._epoch_waiters:
            waiter.set()

    def _refresh(self) -> None:
        for source in self._program.sources:
            source.refresh()

    def stop(self) -> None:
        restore_threshold(self._replaced_threshold)
        for task in self._tasks:
            task.cancel()

    def status(self) -> tuple[SplitStatus, ...]:
        """Return the splits that are read here. If there are too many, those that need attention come first."""
        splits = [split for source in self._program.sources for split in source.status()]
        splits.sort(key=lambda split: (split.state != "stopped", -(split.lag or 0)))
        return tuple(splits[:SPLITS_LISTED_MAX])

    def alerts(self) -> Iterator[Alert]:
        for split in self.status():
            if split.state == "stopped":
                yield Alert(kind=RECORDS_GONE, agent=split.agent, detail=split.detail)
            elif split.state == "unavailable" or (split.state == "fork" and not self.dry_run):
                yield Alert(kind=SOURCE_UNAVAILABLE, agent=split.agent, detail=split.detail)
            if split.risk:
                yield Alert(kind=RECORDS_AT_RISK, agent=split.agent, detail=split.risk)

    @property
    def incarnation(self) -> int:
        return self._core.machine.incarnation

    @property
    def cluster(self) -> str:
        return self._core.cluster_identity()

    @property
    def expects_hosts(self) -> bool:
        return not self._program.alone and self._core.clock.now() < self._started_at + _STARTUP_NS

    def owns(self, agent: str) -> bool:
        return self._scheduler.running and not self._gate.closed and self._core.machine.router.is_here(agent)

    def may_receive(self, reader: str) -> bool:
        return self.owns(reader) and reader not in self._scheduler.blocker.held

    @contextmanager
    def acknowledging(self, reader: str) -> Iterator[None]:
        self._gate.open_queues.append(reader)
        try:
            yield
        finally:
            self._gate.open_queues.remove(reader)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Callable[[], None]:
        clock = self._core.clock
        return clock.call_at(clock.now() + round(seconds * 1e9), callback).cancel

    async def sleep(self, seconds: float) -> None:
        due = asyncio.Event()
        cancel = self.call_later(seconds, due.set)
        try:
            await due.wait()
        finally:
            cancel()

    def ingest_nowait(self, agent: str, message: object) -> None:
        self._gate.take_volatile(agent, message)

    async def ingest(self, agent: str, message: object, token: str) -> None:
        taken = await self._gate.take(agent, message, token)
        self._ingested += 1
        self._position = max(self._position, taken.position)

    def unique_key(self) -> str:
        return self._gate.unique_key()

    async def wait_saved(self, rollbacks: int) -> bool:
        if self._log_is_enough:
            return True
        wanted = self._ingested
        while rollbacks == self.rollbacks:
            if self._saved >= wanted:
                return True
            if max(self._cuts.values(), default=0) < wanted:
                self._core.feed(CALLER_WAITS)
            await self._wait_for_epoch()
        return False

    async def _wait_for_epoch(self) -> None:
        ended = asyncio.Event()
        self._epoch_waiters.append(ended)
        cancel = self.call_later(_ASK_AGAIN_SECONDS, ended.set)
        try:
            await ended.wait()
        finally:
            cancel()
            self._epoch_waiters.remove(ended)

    async def wait_for_capacity(self, kinds: Collection[str], on_pause: Callable[[str], None]) -> None:
        backoff = Backoff(first=0.005, most=1.0)
        while reason := self.pause_reason(kinds):
            on_pause(reason)
            turns = self._scheduler.executor.turns
            for _ in range(_SLICES_PER_CHECK):
                await asyncio.sleep(0)
            # While turns are draining the backlog, a timer would leave the processor idle.
            if self._scheduler.executor.turns == turns:
                await self.sleep(backoff.next())

    def pause_reason(self, kinds: Collection[str]) -> str:
        if self._outputs.is_congested:
            return f"{self._outputs.waiting} outputs wait for their sinks or for an epoch"
        if self._core.machine.outgoing_bytes > BACKLOG_BYTES_MAX:
            return "other workers have not acknowledged earlier messages"
        if self._has_backlog(kinds) or not self._overloaded_elsewhere().isdisjoint(kinds):
            return f"agents have a backlog: {', '.join(sorted(kinds))}"
        return ""

    def blocked_by(self, agents: Collection[str]) -> str:
        if overloaded := self._overloaded_elsewhere().intersection(agents):
            return f"{min(overloaded)} has a backlog"
        if not self._exceeds_backlog_limit():
            return ""
        excused = self._excused()
        waiting = sorted(excused.keys() & agents)
        if len(waiting) == len(agents) > _GENERAL_STALL_AGENTS:
            return f"all {len(waiting)} agents of its last read wait, such as {waiting[0]}"
        try:
            for agent in waiting:
                self._gate.backpressure.require_capacity(agent)
        except Overloaded as error:
            return one_line(str(error))
        return ""

    def _exceeds_backlog_limit(self) -> bool:
        """Whether the messages of all kinds together do. Unlike the count for some kinds, this is cheap."""
        core = self._core
        size = self._scheduler.queue.mailbox_bytes + core.roster.backlog.size + core.machine.router.unrouted_bytes
        return size > self._backlog_bytes_max

    def _has_backlog(self, kinds: Collection[str]) -> bool:
        if not self._exceeds_backlog_limit():
            return False
        roster = self._core.roster
        router = self._core.machine.router
        prefixes = tuple(f"{kind}/" for kind in kinds)
        size = sum(roster.backlog.bytes_by_kind[kind] for kind in kinds)
        size += sum(backlog.size for agent, backlog in router.backlogs.items() if agent.startswith(prefixes))
        size += self._mailbox_bytes_of(prefixes)
        if size <= self._backlog_bytes_max:
            return False
        excused = sum(held for agent, held in self._excused().items() if agent.startswith(prefixes))
        return size - min(excused, self._gate.backpressure.held_bytes_max) > self._backlog_bytes_max

    def _mailbox_bytes_of(self, prefixes: tuple[str, ...]) -> int:
        """Only the total is always known. The share of the other kinds takes a scan, whose result is reused."""
        now = self._core.clock.now()
        unrelated, valid_until = self._unrelated.get(frozenset(prefixes), (0, now))
        if now >= valid_until:
            hosts = self._core.roster.hosts
            others = (host for host in hosts if not host.id.startswith(prefixes) and (host.mailbox or host.retries))
            unrelated = sum(len(data) for host in others for _, data in host.unhandled())
            self._unrelated[frozenset(prefixes)] = unrelated, now + len(hosts) // 1_000 * _REUSE_NS_PER_1000_AGENTS
        return self._scheduler.queue.mailbox_bytes - unrelated

    def _excused(self) -> dict[str, int]:
        now = self._core.clock.now()
        if now >= self._waiting.next_sample_at:
            heads = {agent: self._first_message_of(agent) for agent in self._gate.backpressure.held()}
            self._waiting.sample(heads, self._bytes_for, now)
        return self._waiting.excused

    def _first_message_of(self, agent: str) -> bytes:
        host = self._core.roster.get(agent)
        messages = () if host is None else host.unhandled()
        return messages[0][0].id if messages else b""

    def _bytes_for(self, agent: str) -> int:
        if (host := self._core.roster.get(agent)) is not None:
            return sum(len(data) for _, data in host.unhandled())
        unrouted = self._core.machine.router.backlogs.get(agent)
        return 0 if unrouted is None else unrouted.size
