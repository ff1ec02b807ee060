"""Assembles the `mistakes` workload, and checks I101 from the bank's book and the shops' notes.

The operator retries whatever has stopped, also before it is corrected. A correction takes effect only in a process that
starts after the error, as with a real deploy.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context as Variables
from typing import TYPE_CHECKING, ClassVar, Final

from participant.agents.failures.policies import DeadLettered, Stopped
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.mistakes.agents import MISTAKES, ORDERS_PER_SHOP, RARE_MISTAKES, NoteReceipt, Order, Shop
from simulations.workloads.mistakes.bank import Bank, receipt_of
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.state_forms import UnreadForms
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from participant import Agent
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

INVARIANT: Final = "I101"
_SHOPS: Final = ("a", "b", "c")
_RARE_EVERY: Final = 8
"""One seed in this many makes the `RARE_MISTAKES`, each in its turn."""
_POLL_SECONDS: Final = 0.25
_FINISH_NS: Final = 60 * SECOND


class Mistakes(WorkloadWithoutTotal):
    """The workload."""

    messages: ClassVar[tuple[type, ...]] = (Order, NoteReceipt)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Shop,)
    brief = True

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.forms = UnreadForms()

    def connected(self, cluster: SimulatedCluster) -> None:
        self._random = stream(self.options.seed, "mistakes")
        self._bank = Bank(cluster)
        self._mistakes = {shop: self._random.pick(MISTAKES) for shop in _SHOPS}
        if self.options.seed % _RARE_EVERY == _RARE_EVERY - 1:
            first = self.options.seed // _RARE_EVERY * len(_SHOPS)
            self._mistakes = {
                shop: RARE_MISTAKES[index % len(RARE_MISTAKES)] for index, shop in enumerate(_SHOPS, first)
            }
        self._corrected = {shop for shop in _SHOPS if self._random.chance(1, 5)}
        """The shops whose code is correct in the newest release."""
        self._upgraded: set[str] = set()
        """The shops that have been loaded with correct code."""
        self._refused: set[str] = set()
        self._releases: dict[ParticipantProcess, frozenset[str]] = {}
        """The shops whose code is correct in each process."""
        self._orders = [Order(shop, number) for shop in _SHOPS for number in range(ORDERS_PER_SHOP)]
        self._acknowledged: set[Order] = set()
        self.idle_after = self._random.pick((None, None, 0.3))

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Correct the known mistakes at some restarts, and at each one after the faults."""
        process.loop.in_order = True
        if process.cluster.healing or self._random.chance(1, 2):
            self._corrected |= self._refused
        self._releases[process] = frozenset(self._corrected)

    def agents(self, participant: str) -> list[Agent]:
        return []

    def held_bytes(self, state: bytes) -> int:
        return 0

    def take(self, agent: str) -> Agent:
        shop = agent.partition("/")[2]
        return Shop(shop, self._bank, self._mistakes[shop], is_corrected=shop in self._upgraded)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        shop = agent.partition("/")[2]
        # A shop keeps its correction when it moves to an older process. The old handler would misread the result of a
        # corrected step, which has made no mistake that a check could find.
        if shop in self._releases[process] or shop in self._upgraded:
            self._upgraded.add(shop)
            self._releases[process] |= {shop}
        return self.take(agent)

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Place orders and retry dead letters."""
        while True:
            with suppress(SnapshotError):  # the participant is leaving or being restored
                if process.member:
                    await self._place_orders(process, self._random.pick(_SHOPS))
                    if self._random.chance(1, 3):
                        await process.participant.retry_dead_letters(timeout=_POLL_SECONDS)
                    await self._resume_corrected(process)
            await asyncio.sleep(_POLL_SECONDS)

    async def _resume_corrected(self, process: ParticipantProcess) -> None:
        """Both releases share one class, so a stopped shop does not notice its correction by itself."""
        for agent in list(process.participant.stopped) if process.member else ():
            if agent.partition("/")[2] in self._releases[process]:
                await process.participant.resume_agent(agent)

    async def _place_orders(self, process: ParticipantProcess, shop: str) -> None:
        """Send a shop all its orders at once, so that they queue."""
        agent = f"shop/{shop}"
        for order in self._orders:
            if order.shop == shop and order not in self._acknowledged and process.machine.router.is_here(agent):
                await process.submit(agent, order, order.name)
                self._acknowledged.add(order)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        self._check_refusal(process, turn.agent, turn.reason)
        process.loop.call_later(1, process.scheduler.resume, turn.agent, context=Variables())

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        if isinstance(letter, DeadLettered | Stopped):
            self._check_refusal(process, letter.agent, letter.reason)
        else:
            super().on_dead_letter(process, letter)

    def _check_refusal(self, process: ParticipantProcess, agent: str, reason: str) -> None:
        shop = agent.partition("/")[2]
        mistake = self._mistakes[shop]
        process.note("Refuses", f"{agent} ({mistake.name}): {reason}")
        if shop in self._releases[process]:
            raise Violation(INVARIANT, f"{mistake.name}: the correct handler of {agent} is refused: {reason}")
        if mistake.remedy not in reason:
            raise Violation(INVARIANT, f"{mistake.name}: the error of {agent} lacks the remedy: {reason}")
        self._refused.add(shop)
        process.cluster.probes.hit(f"mistakes.{mistake.name}")

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Deploy corrections until each order has finished.

        Raises:
            Violation: I101.
        """
        deadline = cluster.world.now + _FINISH_NS
        while unfinished := [order for order in self._orders if not self._check_order(cluster, order)]:
            if cluster.world.now > deadline:
                order = unfinished[0]
                raise LivenessViolation(INVARIANT, f"{self._mistakes[order.shop].name}: {order.name} does not finish")
            for process in list(cluster.processes.values()):
                if process.member and self._refused - self._releases[process]:
                    cluster.deploy(process.name, 50 * MS)
            cluster.world.run(cluster.world.now + 500 * MS)

    def _check_order(self, cluster: SimulatedCluster, order: Order) -> bool:
        """Return whether an order has finished. If so, it must have one payment and one receipt."""
        payments = len(self._bank.payments.get(order.name, ()))
        if payments > 1:
            raise Violation(INVARIANT, f"{self._mistakes[order.shop].name}: {order.name} is paid {payments} times")
        shop = _idle_shop(cluster, order.shop)
        if shop is None or order.number not in shop.finished:
            return False
        notes = shop.notes(order.number)
        if payments != 1 or notes != [receipt_of(order.name)]:
            raise Violation(INVARIANT, f"{shop.mistake.name}: {order.name} ends with {payments=} and {notes=}")
        return True


def _idle_shop(cluster: SimulatedCluster, name: str) -> Shop | None:
    """Find a shop unless it is in a turn, whose changes may still be dropped."""
    for process in cluster.processes.values():
        for host in process.truth.sleep.hosts():
            if isinstance(host.agent, Shop) and host.agent.name == name and host.turn is None:
                return host.agent
    return None
