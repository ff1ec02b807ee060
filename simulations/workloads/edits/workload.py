"""Assembles the `edits` workload: releases that alternate at restarts, users, and an operator.

Each order has its own buyer, plan and edit. The operator never settles a step. If an edit rightly stops a turn, the
operator gives that order the other release, with which it must finish unless `Order.needs_decision`. The operator also
retries a message that ``strict`` has refused.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context as Variables
from datetime import UTC, datetime
from typing import TYPE_CHECKING, ClassVar, Final
from uuid import UUID

from participant.agents.failures.policies import DeadLettered, Stopped
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.agents import Buy, Buyer, NewTeller, Order, Teller
from simulations.workloads.edits.bank import INVARIANT, Bank
from simulations.workloads.edits.plans import generate_plan
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant import Agent
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_ORDERS_MAX: Final = 8
_POLL_SECONDS: Final = 0.25
_DAY_NS: Final = 86_400 * SECOND
_FINISH_NS: Final = 30 * SECOND


class Deployment:
    """One process as its agents see it: its release, and its sources of fresh values."""

    def __init__(self, process: ParticipantProcess, release: int, *, strict: bool) -> None:
        self._process = process
        self._random = stream(process.cluster.options.seed, f"edits:{process.name}:{process.number}")
        self.release = release
        self.strict = strict

    def begin_run(self, order: Order) -> None:
        """Choose the release of a handler that starts now."""
        order.release = self.release if order.pinned_release is None else order.pinned_release
        order.releases_seen.add(order.release)
        order.was_reverted |= order.took_new_branch and order.release == 0
        plan = order.plan
        self._process.note("Runs", f"{order.name} {plan.edit}, release {order.release}")
        if len(order.releases_seen) > 1:
            self._process.cluster.probes.hit(f"edits.{plan.edit}")

    def stamp(self, kind: str) -> object:
        """Return the simulated result of ``time.time()``, ``datetime.now()``, ``date.today()`` or ``uuid4()``."""
        seconds = self._process.cluster.wall(self._process.name) / SECOND
        match kind:
            case "seconds":
                return seconds
            case "datetime":
                return datetime.fromtimestamp(seconds, UTC)
            case "date":
                return datetime.fromtimestamp(seconds, UTC).date()
            case "uuid":
                return str(UUID(int=self._random.next() << 64 | self._random.next(), version=4))
            case _:
                return None


class Edits(WorkloadWithoutTotal):
    """The workload."""

    messages: ClassVar[tuple[type, ...]] = (Buy,)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Buyer, Teller)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._random = stream(self.options.seed, "edits")
        self._bank = Bank(cluster)
        self._orders: dict[str, Order] = {}
        self._deployments: dict[ParticipantProcess, Deployment] = {}
        self._release = self._random.below(2)
        self.strict = bool(self._random.chance(1, 2))
        self.idle_after = self._random.pick((None, None, 0.3))

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Give most new processes the other release, and start some of them on the next day."""
        process.loop.in_order = True
        if self._random.chance(4, 5):
            self._release = 1 - self._release
        if self._random.chance(1, 4):
            process.cluster.jump_wall(process.name, _DAY_NS)
        self._deployments[process] = Deployment(process, self._release, strict=bool(self.strict))

    def agents(self, participant: str) -> list[Agent]:
        return []

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        return Buyer, self._teller_class(process)

    def _teller_class(self, process: ParticipantProcess) -> type[Teller | NewTeller]:
        return NewTeller if self._deployments[process].release else Teller

    def take(self, agent: str) -> Agent:
        return self.take_at(next(iter(self._deployments)), agent)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        if kind == Teller.kind:
            return self._teller_class(process)(name, self._bank)
        return Buyer(self._order(name), self._bank, self._deployments[process])

    def _order(self, name: str) -> Order:
        if name not in self._orders:
            random = stream(self.options.seed, f"edits plan {name}")
            self._orders[name] = Order(name, generate_plan(random, name, strict=bool(self.strict)))
        return self._orders[name]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Place orders, and answer questions after a random time."""
        while True:
            self._bank.raise_violations()
            with suppress(SnapshotError):  # the participant is leaving or being restored
                if process.member:
                    await self._place_order(process)
                    for question in process.participant.questions():
                        self._orders[question.agent.partition("/")[2]].questions_listed.add(question.question)
                        if process.cluster.healing or self._random.chance(1, 4):
                            await process.participant.answer(question.token, value=True)
                    await self._retry_refused(process)
            await asyncio.sleep(_POLL_SECONDS)

    async def _retry_refused(self, process: ParticipantProcess) -> None:
        for letter in process.participant.dead_letters:
            if not self._orders[letter.agent.partition("/")[2]].needs_decision:
                await process.participant.retry_dead_letters([letter.id])

    async def _place_order(self, process: ParticipantProcess) -> None:
        name = f"o{len(self._orders)}"
        is_wanted = len(self._orders) < _ORDERS_MAX and not process.cluster.healing
        if is_wanted and process.machine.router.is_here(f"buyer/{name}"):
            order = self._order(name)
            await process.submit(f"buyer/{name}", Buy(), name)
            order.acknowledged = True

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        kind, _, name = turn.agent.partition("/")
        order = self._orders[name]
        order.stopped(self._bank, turn.reason)
        order.needs_decision |= kind == Teller.kind  # the changed request stays in its mailbox
        self._bank.raise_violations()
        process.cluster.probes.hit("edits.stopped")
        process.loop.call_later(0.3, process.scheduler.resume, turn.agent, context=Variables())

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Retry what ``strict`` has rightly refused. Accept the dead letter of a call that fits neither release."""
        if isinstance(letter, DeadLettered):
            order = self._orders[letter.agent.partition("/")[2]]
            if order.needs_decision:
                return
            if letter.reason.startswith("StrictError") and (order.changed_branch or order.pinned_release is not None):
                process.cluster.probes.hit("edits.refused")
                return  # `_retry_refused` finds it, also after a restart
        super().on_dead_letter(process, letter)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until each acknowledged order is done.

        Raises:
            Violation: I100.
        """
        deadline = cluster.world.now + _FINISH_NS
        while unfinished := self._unfinished(cluster):
            if cluster.world.now > deadline:
                raise LivenessViolation(INVARIANT, f"orders do not finish with either release: {unfinished}")
            cluster.world.run(cluster.world.now + 500 * MS)
        self._bank.raise_violations()

    def _unfinished(self, cluster: SimulatedCluster) -> list[str]:
        agents = [host.agent for process in cluster.processes.values() for host in process.truth.sleep.hosts()]
        done = {agent.id: agent for agent in agents if isinstance(agent, Buyer) and agent.status == "done"}
        for buyer in done.values():
            if buyer.forgot_payment:
                self._bank.report(f"an automatic retry of {buyer.id} has committed without a payment that it had made")
        return [
            f"{name} ({order.plan.edit})"
            for name, order in self._orders.items()
            if order.acknowledged and not order.needs_decision and f"buyer/{name}" not in done
        ]
