"""Assembles the `books` workload: its cases, their customers, and an operator.

The operator settles steps in doubt by the bank's book, and resumes stopped agents. It ends a turn that has stopped
because its side effects stand, and writes off the undone payments that may never return. Nobody retries a
dead letter.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - it runs on the simulated loop
import json
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final, cast

from msgspec.structs import force_setattr

from participant import DidNotHappen, Happened
from participant.agents.failures.policies import DEFAULT_RETRY, DeadLettered, Stopped
from protocol import checks
from protocol.control.operator_requests import DecideTurns, ListTurns
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.books.agents import BACKOFF, CLASSES, Count, OrderedAccount, Schedule
from simulations.workloads.books.oracle import INVARIANT, Audit, transfer_disagreement
from simulations.workloads.books.plans import ATTEMPTS, OVERTAKINGS, SCHEDULE, generate_ending, generate_plans
from simulations.workloads.books.services import Services
from simulations.workloads.write_offs import undone_blocks, write_off
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.state_forms import UnreadForms
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import ExitStack

    from participant import Agent
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.workloads.books.agents import OrderTaker, Seller, Trader
    from simulations.workloads.books.plans import Order, Plan

_POLL_SECONDS: Final = 0.1
_OPERATOR_SECONDS: Final = 0.5
_FINISH_NS: Final = 40 * SECOND


class Books(WorkloadWithoutTotal):
    """The workload."""

    has_external_effects: ClassVar[bool] = True
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        random = stream(self.options.seed, "books")
        self._cluster = cluster
        self.forms = UnreadForms()
        random.next()  # unused, but saved runs depend on the draws that follow
        self.idle_after = random.pick((None, None, 0.3))
        last_fault_ms = self.options.faults_ns // MS - 500
        plans = generate_plans(random, last_fault_ms=last_fault_ms)
        plans.append(generate_ending(stream(self.options.seed, "books ending"), "f", last_fault_ms=last_fault_ms))
        self._cancelled: set[str] = set()
        self._cases = {plan.name: Services(plan, Audit(plan, cluster)) for plan in plans}
        self._acknowledged: set[str] = set()
        for case in self._cases.values():
            plan = case.plan
            case.audit.note(f"{plan.shape}, {plan.spelling}, books_last={plan.books_last}, cleanup={plan.cleanup}")
            for order in plan.orders:
                case.audit.note(repr(order))

    def patch(self, stack: ExitStack) -> None:
        """Shorten the default policy. It is changed in place, because Cleancut recognizes it by its identity."""
        for owner, name, shortened in (
            (DEFAULT_RETRY, "attempts", ATTEMPTS),
            (DEFAULT_RETRY.backoff, "maximum", BACKOFF.maximum),
        ):
            stack.callback(force_setattr, owner, name, getattr(owner, name))
            force_setattr(owner, name, shortened)

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        process.loop.in_order = True

    def agents(self, participant: str) -> list[Agent]:
        return []

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        """Host only the kinds that the plans need, since each one slows down every start."""
        kinds = {"relay", "cashier"}
        kinds.update(order.agent.partition("/")[0] for case in self._cases.values() for order in case.plan.orders)
        return tuple(CLASSES[kind] for kind in sorted(kinds))

    def held_bytes(self, state: bytes) -> int:
        return 0

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return CLASSES[kind](name, self._case_of(agent))

    def _case_of(self, agent: str) -> Services:
        name = agent.partition("/")[2]
        return self._cases[name.partition("-")[0]]

    # --- customers and the operator -----------------------------------------------------------------------------------

    def begin(self, process: ParticipantProcess) -> None:
        if process.users_started:
            return
        process.users_started = True
        process.run(self._operate(process), name="operator")
        for case in self._cases.values():
            for order in case.plan.orders:
                process.run(self._place(process, case, order), name="customer")
                if order.ending == "cancelled" and order.cancel_ms is not None:
                    process.run(self._cancel(process, order, order.cancel_ms), name="customer")

    async def _cancel(self, process: ParticipantProcess, order: Order, at_ms: int) -> None:
        """Cancel an order when that is due, whatever its turn is doing."""
        await asyncio.sleep(max(0, at_ms * MS - process.now) / SECOND)
        while order.name not in self._cancelled:
            if _hosts(process, order.agent):
                with suppress(SnapshotError, TimeoutError):
                    await process.participant.cancel(order.agent, order.name, timeout=_OPERATOR_SECONDS)
                    self._cancelled.add(order.name)
            await asyncio.sleep(_POLL_SECONDS)

    async def _place(self, process: ParticipantProcess, case: Services, order: Order) -> None:
        """Submit an order when it is due, until some host has acknowledged it."""
        await asyncio.sleep(max(0, order.at_ms * MS - process.now) / SECOND)
        is_overtaker = case.plan.shape in {*OVERTAKINGS, SCHEDULE} and order != case.plan.orders[0]
        target = f"relay/{order.name}" if order.route in {"send", "agent-call"} else order.agent
        while order.name not in self._acknowledged:
            is_due = case.is_first_stuck or not is_overtaker
            if is_due and _hosts(process, target):
                with suppress(SnapshotError, TimeoutError):  # the participant is leaving or being restored
                    await _submit(process, case, order, target)
                    self._acknowledged.add(order.name)
            await asyncio.sleep(_POLL_SECONDS)

    async def _operate(self, process: ParticipantProcess) -> None:
        while True:
            await asyncio.sleep(_OPERATOR_SECONDS)
            self._raise_violations()
            if process.member:
                with suppress(SnapshotError, TimeoutError):
                    await self._intervene(process)

    async def _intervene(self, process: ParticipantProcess) -> None:
        participant = process.participant
        for case in self._cases.values():
            first = case.plan.orders[0]
            if first.ending == "cancelled" and case.is_first_stuck and _hosts(process, first.agent):
                case.is_first_stuck = await participant.cancel(first.agent, first.name, timeout=_OPERATOR_SECONDS)
        for turn in participant.parked:
            has_paid = turn.token in self._case_of(turn.agent).tokens
            await process.settle(turn.token, Happened() if has_paid else DidNotHappen())
        for agent, preview in await undone_blocks(process):
            audit = self._case_of(agent).audit
            if audit.may_stay_undone(was_restored="fault.restore" in self._cluster.probes.hits):
                audit.writes_off()
                await write_off(process, agent, preview)
        for agent, reason in participant.stopped.items():
            if checks.STANDING_SIDE_EFFECT.name in reason:
                await self._end_turn(process, agent, reason)
            else:
                await participant.resume_agent(agent, timeout=_OPERATOR_SECONDS)

    async def _end_turn(self, process: ParticipantProcess, agent: str, reason: str) -> None:
        """Give up a turn whose side effects stand."""
        listed = await process.consult(ListTurns(agent=agent, causes=("stopped",)))
        for turn in () if listed.code else json.loads(listed.body)["turns"]:
            audit = self._case_of(agent).audit
            audit.gave_up(self._case_of(agent).plan.orders[0])
            audit.read_report(f"{agent}: {reason}")
            await process.consult(DecideTurns(action="end", turns={agent: turn["id"]}, by="ann"))

    # --- checks -------------------------------------------------------------------------------------------------------

    def logged(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if "has withdrawn its call" in text:
            self._cluster.probes.hit("books.withdrawn")
        if text.startswith("deadlock"):
            self._cluster.probes.hit("books.cycle")
        # The warnings about a failed attempt and a rollback may name the payment too, but do not say that it is lost.
        is_routine = "planned failure" in text or "rolled back to epoch" in text
        if record.levelno >= logging.WARNING and not is_routine:
            for case in self._cases.values():
                case.audit.read_report(text)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        may_be_in_doubt = self._case_of(turn.agent).plan.spelling == "plain"
        if not (may_be_in_doubt and turn.cause == "in-doubt"):
            raise Violation(INVARIANT, f"{turn.agent} is parked: {turn.reason}")
        process.cluster.probes.hit("books.in_doubt")

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Check that the plan allows a turn to end like this.

        Raises:
            Violation: I170.
        """
        if not isinstance(letter, DeadLettered | Stopped):
            super().on_dead_letter(process, letter)
            return
        case = self._case_of(letter.agent)
        first = case.plan.orders[0]
        if isinstance(letter, Stopped) and checks.STANDING_SIDE_EFFECT.name in letter.reason:
            if needless := case.audit.why_stop_is_needless(letter.reason):
                raise Violation(INVARIANT, f"{letter.agent} has stopped although {needless}: {letter.reason}")
            case.audit.is_drop_reported = True
            process.cluster.probes.hit("books.stopped_with_effects")
            return
        if isinstance(letter, Stopped):
            if not (first.ending == "bounce" and self._must_persist(case.plan)):
                raise Violation(INVARIANT, f"{letter.agent} has stopped for nothing: {letter.reason}")
            process.cluster.probes.hit("books.stopped")
            return
        may_run_out = first.ending in {"outage", "bounce"} and not self._must_persist(case.plan)
        if not may_run_out:
            raise Violation(INVARIANT, f"{letter.agent} has given up a turn that must finish: {letter.reason}")
        case.audit.gave_up(first)
        case.audit.read_report(f"{letter.agent}: {letter.reason}")

    def _must_persist(self, plan: Plan) -> bool:
        """Whether a half-done turn must outlast the attempts of its policy."""
        has_own_policy = plan.orders[0].agent.startswith(OrderedAccount.kind)
        return not has_own_policy

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until all orders have finished and the books agree. A report may come some time after the last order.

        Raises:
            Violation: I170.
        """
        deadline = cluster.world.now + _FINISH_NS
        while violation := self._final_violation():
            if cluster.world.now > deadline:
                raise violation
            cluster.world.run(cluster.world.now + 250 * MS)
        for case in self._cases.values():
            first = case.plan.orders[0]
            cluster.probes.hit(f"books.{case.plan.shape}")
            if first.cancel_ms is not None:
                cluster.probes.hit(f"books.cleanup_{case.plan.cleanup}")
            if first.ending == "outage" and first.name in case.audit.payments and self._must_persist(case.plan):
                cluster.probes.hit("books.outlasted_outage")

    def _final_violation(self) -> Violation | None:
        self._raise_violations()
        agents = _idle_agents(self._cluster)
        for case in self._cases.values():
            for order in case.plan.orders:
                # After a rollback, the cancellation may come before the schedule has sent anything.
                may_be_skipped = case.plan.shape == SCHEDULE and order.route == "timer" and self._has_rolled_back()
                if order.ending in {"rejected", "cancelled"} and case.plan.shape == "contest":
                    may_be_skipped = order.name in self._acknowledged and order.agent in agents
                may_be_skipped |= order.is_sent_once and order.name in case.audit.payments and order.agent in agents
                if not (may_be_skipped or _has_finished(case, order, agents)):
                    text = f"{order.agent} ({case.plan.shape}) does not finish its orders"
                    return LivenessViolation(INVARIANT, text)
            if disagreement := _disagreement(case, agents):
                return Violation(INVARIANT, disagreement)
        return None

    def _has_rolled_back(self) -> bool:
        return bool(self._cluster.placements.begun)

    def _raise_violations(self) -> None:
        for case in self._cases.values():
            if case.audit.violations:
                raise Violation(INVARIANT, case.audit.violations[0])


def _hosts(process: ParticipantProcess, agent: str) -> bool:
    return process.member and process.machine.router.is_here(agent)


async def _submit(process: ParticipantProcess, case: Services, order: Order, target: str) -> None:
    assert process.driver is not None, "it is a member"
    if order.route == "read":
        await process.participant.call(target, Count(), timeout=5)
        case.was_overtaken = True
    elif order.route == "call":
        await process.driver.input.take(target, order, order.name, call=True)
    else:
        await process.submit(target, Schedule(order) if order.route == "timer" else order, order.name)


def _idle_agents(cluster: SimulatedCluster) -> dict[str, Agent]:
    """The agents that have no message left, awake or asleep."""
    members = (process for process in cluster.processes.values() if process.alive and process.member)
    return {host.id: host.agent for process in members for host in process.truth.sleep.hosts() if not host.unhandled()}


def _has_finished(case: Services, order: Order, idle_agents: Mapping[str, Agent]) -> bool:
    if order.agent not in idle_agents:
        return False
    if case.plan.shape == "dropping":
        return case.audit.is_drop_reported
    if order.route == "read":
        return case.was_overtaken
    agent = cast("OrderTaker", idle_agents[order.agent])
    return order.name in case.audit.given_up or agent.finished.get(order.name, False)


def _disagreement(case: Services, agents: Mapping[str, Agent]) -> str:
    plan = case.plan
    if plan.shape == "contest":
        return case.audit.disagreement(cast("Seller", agents[plan.orders[0].agent]).booked())
    if plan.shape == "transfers":
        entries = {order.agent: dict(cast("Trader", agents[order.agent]).entries.items()) for order in plan.orders}
        return transfer_disagreement(plan, entries)
    return ""
