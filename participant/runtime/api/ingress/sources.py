"""Runs a participant's sources (`participant.sources`), and decides when they must pause.

A broker holds a backlog at no cost to us, so sources pause long before other input is refused. Only the backlog of the
kinds that a source feeds counts against it. Otherwise an unrelated batch job would stop every stream.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part
from protocol.control.alerts import RECORDS_GONE, SOURCE_UNAVAILABLE, Alert
from protocol.limits import MIB
from protocol.sources import SPLITS_LISTED_MAX, SplitStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from participant.machine.events import EnterTopology
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.turns.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from participant.runtime.shared.resources import Resources

BACKLOG_BYTES_MAX: Final = 2 * MIB
"""About 15,000 small messages: enough to keep all step slots busy, and cheap to save in each epoch."""
_FIRST_PAUSE_SECONDS: Final = 0.005
_PAUSE_SECONDS_MAX: Final = 1.0
_SLICES_PER_CHECK: Final = 8
"""A check may scan all agents in memory, so several slices of turns run between two checks."""
_STARTUP_NS: Final = 30 * 10**9


class Sources(Part):
    """Implements `SourceHost`. `overloaded_elsewhere` returns the kinds for which peers report a backlog."""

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
        self._refresh()

    def committed(self, epoch: int) -> None:
        # Shards also change hands between topologies, and an epoch records each move.
        del epoch
        self._refresh()

    def halt(self) -> None:
        self.rollbacks += 1
        self._refresh()

    def _refresh(self) -> None:
        for source in self._program.sources:
            source.refresh()

    def stop(self) -> None:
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

    @property
    def cluster(self) -> str:
        return self._core.cluster_identity()

    @property
    def expects_hosts(self) -> bool:
        return not self._program.alone and self._core.clock.now() < self._started_at + _STARTUP_NS

    def owns(self, agent: str) -> bool:
        return self._scheduler.running and not self._gate.closed and self._core.machine.router.is_here(agent)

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
        await self._gate.take(agent, message, token)

    async def wait_for_capacity(self, kinds: Collection[str], on_pause: Callable[[str], None]) -> None:
        pause = _FIRST_PAUSE_SECONDS
        while reason := self._pause_reason(kinds):
            on_pause(reason)
            turns = self._scheduler.executor.turns
            for _ in range(_SLICES_PER_CHECK):
                await asyncio.sleep(0)
            # While turns are draining the backlog, a timer would leave the processor idle.
            if self._scheduler.executor.turns == turns:
                await self.sleep(pause)
                pause = min(2 * pause, _PAUSE_SECONDS_MAX)

    def _pause_reason(self, kinds: Collection[str]) -> str:
        if self._outputs.is_congested:
            return f"{self._outputs.waiting} outputs wait for their sinks or for an epoch"
        if self._core.machine.outgoing_bytes > BACKLOG_BYTES_MAX:
            return "other workers have not acknowledged earlier messages"
        if self._has_backlog(kinds) or not self._overloaded_elsewhere().isdisjoint(kinds):
            return f"agents have a backlog: {', '.join(sorted(kinds))}"
        return ""

    def _has_backlog(self, kinds: Collection[str]) -> bool:
        roster = self._core.roster
        router = self._core.machine.router
        if self._scheduler.queue.mailbox_bytes + roster.backlog.size + router.unrouted_bytes <= BACKLOG_BYTES_MAX:
            return False
        prefixes = tuple(f"{kind}/" for kind in kinds)
        size = sum(roster.backlog.bytes_by_kind[kind] for kind in kinds)
        size += sum(backlog.size for agent, backlog in router.backlogs.items() if agent.startswith(prefixes))
        for host in roster.hosts:
            if (host.mailbox or host.retries) and host.id.startswith(prefixes):
                size += sum(len(data) for _, data in host.unhandled())
        return size > BACKLOG_BYTES_MAX
