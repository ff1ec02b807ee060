"""Runs one checkpointing strategy in virtual time, simulating the network, the coordinator and failures.

The `Script` lists the failures, timers and jobs. A job is an external input that causes one turn per hop.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Checkpoint,
    Due,
    Effect,
    Machine,
    Marker,
    Message,
    Plan,
    SurvivingState,
)
from simulations.components.strategies.measures import Losses, Measures, Overhead
from simulations.components.strategies.node import Node
from simulations.components.strategies.oracle import Oracle
from simulations.components.strategies.script import Script, Setup
from simulations.world.violations import Violation

_CONTROL_MESSAGES: Final = 3
"""Control messages per participant and epoch: the start command, the report and the commit notification."""


class _Recovery(NamedTuple):
    failed_at: float
    running_at: float
    undone: set[tuple[int, int]]
    """(job, hop) of the undone turns that have not been redone yet."""


class World:
    """One run. All strategies have this same driver."""

    def __init__(self, setup: Setup, script: Script, strategy: type[Machine]) -> None:
        self.setup = setup
        self.script = script
        self.strategy = strategy
        self.batch = setup.batch
        self.topology = setup.traffic.topology()
        self.now = 0.0
        self.overhead = Overhead(seconds=script.failures[0][0])
        self.losses = Losses()
        self.nodes = [Node(self, who) for who in range(len(setup.traffic.members))]
        self.oracle = Oracle(len(self.nodes))
        self._events: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = count()
        self._last_arrival: dict[tuple[int, int], float] = {}
        self._rollbacks = [0] * len(self.nodes)
        self._recoveries: list[_Recovery] = []
        self._epoch = 0
        self._epoch_began = 0.0
        self._parts_missing = 0

    def run(self) -> Measures:
        """Run until all jobs are done. Raises `Violation`."""
        measures = Measures(self.overhead, self.losses)
        for number, job in enumerate(self.script.jobs):
            self.at(job.at, self._input, number, self.nodes[job.hops[0].who])
        for at, who in self.script.failures:
            self.at(at, self._fail, who)
        if self.strategy.coordinated:
            for at in self.script.timers[0]:
                self.at(at, self._start_epoch)
        else:
            for node, times in zip(self.nodes, self.script.timers, strict=True):
                for at in times:
                    self.at(at, self._timer, node)
        while self._events:
            self.now, _, action, arguments = heappop(self._events)
            action(*arguments)
        self.oracle.check_done([len(job.hops) for job in self.script.jobs])
        if self._parts_missing:
            raise Violation("stuck", f"epoch {self._epoch} never ends")
        if self.strategy.all_useful:
            self.oracle.check_useful(
                [[checkpoint.state.turns for checkpoint in node.checkpoints] for node in self.nodes]
            )
        return measures

    def at(self, time: float, action: Callable[..., None], *arguments: object) -> None:
        """Schedule an action at a virtual time."""
        heappush(self._events, (time, next(self._order), action, arguments))

    def watch(self, who: int, effect: Effect) -> None:
        """Called after each effect, for a subclass that draws the run."""

    def _input(self, job: int, node: Node) -> None:
        node.inputs.append(Message(OUTSIDE, node.me, len(node.inputs) + 1, job, 0))
        node.receive(node.inputs[-1])
        node.work()

    def transmit(self, item: Message | Marker) -> None:
        """Send an item over its FIFO channel. It is lost if either end rolls back."""
        if isinstance(item, Marker):
            self.overhead.messages += 1
            delay = self.setup.costs.network
        else:
            delay = self.script.jobs[item.job].hops[item.hop].network
        channel = (item.source, item.target)
        at = self._last_arrival[channel] = max(self.now + delay, self._last_arrival.get(channel, 0))
        self.nodes[item.target].later(at, self._arrive, item, self._rollbacks[item.source])

    def _arrive(self, item: Message | Marker, rollbacks: int) -> None:
        if rollbacks == self._rollbacks[item.source]:
            self.nodes[item.target].receive(item)

    def handled(self, message: Message, digest: int) -> None:
        """Check and measure a turn."""
        self.oracle.handled(message, digest)
        job = self.script.jobs[message.job]
        if not self.losses.failures and message.hop == len(job.hops) - 1:
            self.overhead.latency.add(self.now - job.at)
        if self._recoveries:
            for recovery in self._recoveries:
                recovery.undone.discard((message.job, message.hop))
            self._end_recoveries()

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def _timer(self, node: Node) -> None:
        if not node.writing and node.down_until <= self.now:
            node.dispatch(Due())

    def _start_epoch(self) -> None:
        if self._parts_missing or any(node.down_until > self.now for node in self.nodes):
            return
        self._epoch += 1
        self._epoch_began, self._parts_missing = self.now, len(self.nodes)
        self.overhead.messages += _CONTROL_MESSAGES * len(self.nodes)
        for node in self.nodes:
            # Start commands have different delays, so that a marker can arrive first.
            delay = self.setup.costs.network * (0.5 + 1.5 * ((node.me + self._epoch) % 3) / 2)
            node.later(self.now + delay, node.dispatch, Due(self._epoch))

    def stored(self, began: float) -> None:
        """A checkpoint has become durable."""
        if self.strategy.coordinated:
            self._parts_missing -= 1
            began = self._epoch_began
        if not self._parts_missing:
            self.overhead.checkpoint_time.add(self.now - began)

    # --- failures ---------------------------------------------------------------------------------------------------

    def _fail(self, failed: int) -> None:
        """Crash a participant, losing its memory and pending writes. Plan recovery now, and charge for its time."""
        # Measure overhead only until the first failure, since redone work would distort it. This object is discarded.
        self.overhead = Overhead()
        self._parts_missing = 0
        planned_at = self.now + self.setup.costs.restart
        remains = []
        for node in self.nodes:
            memory = None if node.me == failed else Checkpoint(-1, node.state, node.machine.unsaved())
            if memory and not self.strategy.logs:  # all stop, and the search waits for the survivors' writes
                node.checkpoints += node.writing
                node.writing.clear()
                planned_at = max(planned_at, node.store_free_at)
            remains.append(SurvivingState(tuple(node.checkpoints), tuple(node.log), memory))
        plan = self.strategy.recover(remains)
        undone = self._check_plan(plan, failed)
        self._execute_plan(plan, planned_at)
        self._recoveries.append(_Recovery(self.now, max(node.down_until for node in self.nodes), undone))
        self._end_recoveries()

    def _newest_line(self, failed: int) -> list[int]:
        """The best that a strategy of this family can do with what is durable."""
        present = self.oracle.present()
        if self.strategy.logs:
            return [len(node.log) if node.me == failed else present[node.me] for node in self.nodes]
        stored = [{checkpoint.number: checkpoint.state.turns for checkpoint in node.checkpoints} for node in self.nodes]
        if self.strategy.coordinated:  # parts of different epochs would lack the messages between them
            epoch = min(max(positions) for positions in stored)
            return [positions[epoch] for positions in stored]
        return self.oracle.newest_line(
            [[*positions.values(), *([] if who == failed else [present[who]])] for who, positions in enumerate(stored)]
        )

    def _check_plan(self, plan: Plan, failed: int) -> set[tuple[int, int]]:
        """Check and measure a recovery plan. Return (job, hop) of the turns that it undoes."""
        states = [plan.line[node.me].state if node.me in plan.line else node.state for node in self.nodes]
        undone = self.oracle.roll_back(states, self._newest_line(failed))
        losses = self.losses
        losses.failures += 1
        losses.to_start += states[failed].turns == 0 < self.nodes[failed].state.turns
        losses.turns.add(len(undone) * self.batch)
        losses.seconds += sum(self.script.jobs[job].hops[hop].seconds for job, hop, _ in undone)
        losses.back.add(
            max(
                sum(checkpoint.number >= restore.checkpoint.number for checkpoint in self.nodes[who].checkpoints)
                for who, restore in plan.line.items()
            )
        )
        return {(job, hop) for job, hop, _ in undone}

    def _execute_plan(self, plan: Plan, planned_at: float) -> None:
        ready = [self.now if self.strategy.logs else planned_at] * len(self.nodes)
        for who, restore in plan.line.items():
            self._rollbacks[who] += 1
            ready[who] = planned_at + self.nodes[who].roll_back(restore)
            for target in self.topology.targets[who]:
                self.nodes[target].empty_channel(who)
        for message in plan.messages:
            self.nodes[message.target].receive(message)
        for node in self.nodes:
            node.resume(ready[node.me])

    def _end_recoveries(self) -> None:
        for recovery in self._recoveries:
            if not recovery.undone:
                self.losses.recovery.add(max(self.now, recovery.running_at) - recovery.failed_at)
        self._recoveries = [recovery for recovery in self._recoveries if recovery.undone]
