"""Assembles the `adopted` workload: one host, whose first restart is the upgrade.

Later restarts deploy an edit to some orders. The restart after that takes it back. Nobody settles a step.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

from protocol.errors import SnapshotError
from simulations.workloads.adopted.old_release import install_old_release
from simulations.workloads.adopted.oracle import INVARIANT, Order
from simulations.workloads.adopted.programs import (
    COOLING_OFF,
    SPELLINGS,
    WAITS,
    Progress,
    Purchase,
    Start,
    Tracker,
    make_agent,
    shipment,
)
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.requests import redeploy
from simulations.world.event_queue import MS, SECOND
from simulations.world.patcher import Patcher
from simulations.world.prng import stream
from simulations.world.state_forms import UnreadForms
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from contextlib import ExitStack

    from participant import Agent
    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_ORDERS: Final = 6
_SWAPS_EVERY: Final = 4
"""One seed in this many has an order with `Order.swaps_invoices`."""
_POLL_SECONDS: Final = 0.25
_FINISH_NS: Final = 30 * SECOND


class Adopted(WorkloadWithoutTotal):
    """The workload."""

    messages: ClassVar[tuple[type, ...]] = (Start, Progress)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Purchase, shipment, Tracker)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._random = stream(self.options.seed, "adopted")
        self._old_release = Patcher()
        self.forms = UnreadForms()
        self.idle_after = self._random.pick((None, None, 0.3))
        orders = (self._generate(cluster, number) for number in range(_ORDERS))
        self._orders = {order.agent: order for order in orders}

    def _generate(self, cluster: SimulatedCluster, number: int) -> Order:
        random = stream(self.options.seed, f"adopted order {number}")
        kind = random.pick((Purchase.kind, shipment.kind))
        waits = (COOLING_OFF, *(random.pick(WAITS) for _ in range(random.between(3, 5))))
        spellings = tuple(random.pick(SPELLINGS) for _ in waits)
        cluster.trace.note(0, f"{kind}/{number}", "Plan", repr(list(zip(spellings, waits, strict=True))))
        swaps_invoices = number == 0 and self.options.seed % _SWAPS_EVERY == _SWAPS_EVERY - 1
        return Order(f"{kind}/{number}", spellings, waits, cluster, random, swaps_invoices=swaps_invoices)

    def patch(self, stack: ExitStack) -> None:
        stack.callback(self._old_release.undo)
        install_old_release(self._old_release)

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        process.loop.in_order = True
        if process.name not in process.cluster.processes:
            return
        self._old_release.undo()
        for order in self._orders.values():
            order.is_upgraded = True
            is_ready = order.is_protected and not order.swaps_invoices
            may_edit = is_ready and not (order.has_met_edit or process.cluster.healing)
            order.is_edited = may_edit and bool(self._random.chance(1, 2))

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        return make_agent(self._orders[agent]) if agent in self._orders else Tracker(agent.partition("/")[2])

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Place the orders at once, and answer questions after a random time."""
        while True:
            self._raise_violations()
            with suppress(SnapshotError):  # the participant is leaving or being restored
                if process.member:
                    await self._place_orders(process)
                    for question in process.participant.questions():
                        if process.cluster.healing or self._random.chance(1, 3):
                            await process.participant.answer(question.token, value=True)
            await asyncio.sleep(_POLL_SECONDS)

    async def _place_orders(self, process: ParticipantProcess) -> None:
        for order in self._orders.values():
            if not order.is_acknowledged and process.machine.router.is_here(order.agent):
                await process.submit(order.agent, Start(), order.agent)
                order.is_acknowledged = True

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        self._orders[host.id].stopped(host.hold_reason)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        self._orders[turn.agent].stopped(turn.reason)

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        raise Violation(INVARIANT, f"an order has failed: {letter.reason}")

    def _raise_violations(self) -> None:
        for order in self._orders.values():
            for violation in order.violations:
                raise Violation(INVARIANT, violation)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Take the edits back, and wait until each order has finished.

        Raises:
            Violation: I104.
        """
        if any(order.is_edited for order in self._orders.values()):
            redeploy(cluster)
        deadline = cluster.world.now + _FINISH_NS
        while unfinished := [order.agent for order in self._orders.values() if not order.has_finished]:
            if cluster.world.now > deadline:
                raise LivenessViolation(INVARIANT, f"orders do not finish: {unfinished}")
            cluster.world.run(cluster.world.now + 500 * MS)
        self._raise_violations()
