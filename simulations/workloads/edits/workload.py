"""Assembles the `edits` workload: releases that alternate at restarts, users, and an operator.

Each order has its own buyer, plan and edit. The operator never settles a step. If an edit rightly stops a turn, the
operator gives that order the other release, with which it must finish unless `Order.needs_decision`. The operator also
retries a message that a check has refused, and in some runs ends or accepts held turns.
"""

from __future__ import annotations

import asyncio
import copy
from contextlib import suppress
from contextvars import Context as Variables
from datetime import UTC, datetime
from typing import TYPE_CHECKING, ClassVar, Final

from participant.agents.failures.policies import DeadLettered, Stopped
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.agents import Buy, Buyer, NewTeller, Order, Teller, Transfer
from simulations.workloads.edits.bank import INVARIANT, Bank
from simulations.workloads.edits.exits import take_exits
from simulations.workloads.edits.invoices import Invoice, payee_of
from simulations.workloads.edits.plans import generate_plan
from simulations.workloads.edits.requests import is_exact_hold, redeploy
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant import Agent
    from participant.agents.hosting.host import AgentHost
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

    def __init__(self, process: ParticipantProcess, release: int, *, is_check: bool = False) -> None:
        self._process = process
        self._is_check = is_check
        self.release = release

    def begin_run(self, order: Order) -> None:
        """Choose the release of a handler that starts now."""
        order.release = self.release if order.pinned_release is None else order.pinned_release
        order.releases_seen.add(order.release)
        order.was_reverted |= order.took_new_branch and order.release == 0
        if self._is_check:
            return
        plan = order.plan
        self._process.note("Runs", f"{order.name} {plan.edit}, release {order.release}")
        if len(order.releases_seen) > 1:
            self._process.cluster.probes.hit(f"edits.{plan.edit}")

    def stamp(self, kind: str) -> object:
        """Return the simulated result of ``time.time()``, ``datetime.now()`` or ``date.today()``."""
        seconds = self._process.cluster.wall(self._process.name) / SECOND
        match kind:
            case "seconds":
                return seconds
            case "datetime":
                return datetime.fromtimestamp(seconds, UTC)
            case "date":
                return datetime.fromtimestamp(seconds, UTC).date()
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
        self._bank = Bank(cluster, self._paid)
        self._incarnation = 0
        self._orders: dict[str, Order] = {}
        self._deployments: dict[ParticipantProcess, Deployment] = {}
        self._release = self._random.below(2)
        self._random.next()  # unused, but saved runs depend on the draws that follow
        self.idle_after = self._random.pick((None, None, 0.3))

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Give most new processes the other release, and start some of them on the next day."""
        process.loop.in_order = True
        if self._random.chance(4, 5):
            self._release = 1 - self._release
        if self._random.chance(1, 4):
            process.cluster.jump_wall(process.name, _DAY_NS)
        self._deployments[process] = Deployment(process, self._release)
        self._forget_predictions()
        previous = process.cluster.processes.get(process.name)
        can_check = self.options.scripts == "all" and self.options.nodes == 1
        if can_check and previous is not None and previous.ended == "left":
            self._check_release(previous, process)

    def _check_release(self, stopped: ParticipantProcess, process: ParticipantProcess) -> None:
        # Imported here, because few workloads need the command's code.
        from participant.testing.check.rehearsal import UNDONE_AFTER_COMMIT
        from simulations.workloads.edits.payrolls.predictions import run_check

        bank = Bank(process.cluster)
        bank.book.update(self._bank.book)
        deployment = Deployment(process, self._release, is_check=True)
        teller = self._teller_class(process)
        hosts: dict[type[Agent], Callable[[str], Agent]] = {
            Buyer: lambda name: Buyer(copy.deepcopy(self._orders[name]), bank, deployment),
            teller: lambda name: teller(name, bank),
        }
        findings = run_check(stopped, hosts)
        if findings is None:
            return
        for name, order in self._orders.items():
            verdict, text = findings.get(f"buyer/{name}", ("passed", ""))
            process.cluster.trace.note(process.cluster.world.now, "check", verdict, f"{name} {text}")
            process.cluster.probes.hit(f"exact.edits.check_{verdict}")
            if verdict == "untried" and text.startswith(UNDONE_AFTER_COMMIT):
                continue  # it cannot get past the turn's wait, and says so
            # After a new step, the command can announce a hold only for the result that it has assumed.
            order.predicted("problem" if verdict == "untried" and is_exact_hold(text) else verdict)

    def check_fenced(self, incarnation: int) -> None:
        if incarnation > self._incarnation:
            self._incarnation = incarnation
            self._forget_predictions()
            for order in self._orders.values():
                order.requests.exit = ""  # a rollback undoes an operator's decision, too

    def _forget_predictions(self) -> None:
        for order in self._orders.values():
            order.predicted("")

    def _paid(self, invoice: Invoice) -> None:
        payee = payee_of(invoice)
        order = self._orders[payee.partition("/")[0]]
        if not isinstance(invoice, Transfer) and payee in order.lanes:  # a teller pays whatever its caller does
            order.payments[order.is_past_commit] += 1
            order.requests.act(order.lanes.pop(payee))

    def _raise_violations(self) -> None:
        self._bank.raise_violations()
        for order in self._orders.values():
            for violation in (*order.turns[0].violations, *order.turns[1].violations):
                raise violation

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
            self._orders[name] = Order(name, generate_plan(random, name))
        return self._orders[name]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Place orders, and answer questions after a random time."""
        while True:
            self._raise_violations()
            with suppress(SnapshotError):  # the participant is leaving or being restored
                if process.member:
                    await self._place_order(process)
                    for question in process.participant.questions():
                        self._orders[question.agent.partition("/")[2]].questions_listed.add(question.question)
                        if process.cluster.healing or self._random.chance(1, 4):
                            await process.participant.answer(question.token, value=True)
                    await self._retry_refused(process)
                    if self.options.exits:
                        await take_exits(process, self._orders)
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
        self._raise_violations()
        process.cluster.probes.hit("edits.stopped")
        process.loop.call_later(0.3, process.scheduler.resume, turn.agent, context=Variables())

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        kind, _, name = host.id.partition("/")
        order = self._orders[name]
        process.note("Held", f"{host.id}: {host.hold_reason}")
        if kind == Teller.kind:  # as in `parked`
            order.stopped(self._bank, host.hold_reason)
            order.needs_decision = True
        else:
            order.held(self._bank, host.hold_reason)
        process.cluster.probes.hit(f"exact.edits.held_{order.plan.edit}")
        self._raise_violations()

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Retry what a check has rightly refused. Accept the dead letter of a call that fits neither release."""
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
            Violation: I100 or I103.
        """
        deadline = cluster.world.now + _FINISH_NS
        while unfinished := self._unfinished(cluster):
            if cluster.world.now > deadline:
                raise LivenessViolation(INVARIANT, f"orders do not finish with either release: {unfinished}")
            cluster.world.run(cluster.world.now + 500 * MS)
            if any(order.requests.is_held and not order.needs_decision for order in self._orders.values()):
                redeploy(cluster)  # only a new worker lets a held turn try its other release
        self._raise_violations()

    def _unfinished(self, cluster: SimulatedCluster) -> list[str]:
        agents = [host.agent for process in cluster.processes.values() for host in process.truth.sleep.hosts()]
        done = {agent.id: agent for agent in agents if isinstance(agent, Buyer) and agent.status == "done"}
        for buyer in done.values():
            self._orders[buyer.name].requests.check_past()
            if buyer.forgot_payment:
                self._bank.report(f"an automatic retry of {buyer.id} has committed without a payment that it had made")
        return [
            f"{name} ({order.plan.edit})"
            for name, order in self._orders.items()
            if order.acknowledged and not order.needs_decision and f"buyer/{name}" not in done
        ]
