"""Assembles the `waits` workload: users, and a deploy at each restart. ``cleancut check`` precedes a graceful one."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

from participant.effects.entries import Kind
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.requests import EXACT_INVARIANT, is_exact_hold, redeploy
from simulations.workloads.edits.waits.oracle import INVARIANT, Case
from simulations.workloads.edits.waits.plans import (
    LONG,
    generate_plan,
    generate_plan_ahead,
    generate_plan_at_open_wait,
    generate_plan_at_running_step,
    generate_plan_for_script,
    generate_plan_without_question,
)
from simulations.workloads.edits.waits.programs import (
    Consent,
    OpenCase,
    inquiry,
    make_agent,
    make_child,
    make_quotation,
    procedure,
    quotation,
)
from simulations.workloads.workflows import RecordForms
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_CASES: Final = 6
_POLL_SECONDS: Final = 0.2
_WITHDRAWN_SECONDS: Final = 1
_FINISH_NS: Final = 30 * SECOND


class Waits(WorkloadWithoutTotal):
    """The workload."""

    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (procedure, inquiry, quotation)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        random = stream(self.options.seed, "waits")
        self.forms = RecordForms()
        random.next()  # unused, but saved runs depend on the draws that follow
        self.idle_after = random.pick((None, None, 0.3))
        agents = [f"procedure/{number}" for number in range(_CASES)]
        self._cases = {agent: self._generate(agent) for agent in agents}

    def _generate(self, agent: str) -> Case:
        cluster = self._cluster
        random = stream(self.options.seed, agent)
        has_scripts = self.options.scripts == "all"
        if has_scripts and agent.endswith(("/4", "/5")):
            plan = generate_plan_ahead(random)
        elif has_scripts and agent.endswith("/3"):
            plan = generate_plan_for_script(random)
        elif self.options.seed % 5 == 4:
            plan = generate_plan_at_open_wait(random)
        elif self.options.seed % 10 == 6:
            plan = generate_plan_at_running_step(random)
        elif self.options.seed % 10 == 8 and agent.endswith("/0"):
            plan = generate_plan_without_question(random)
        else:
            plan = generate_plan(random)
        cluster.trace.note(0, agent, "Plan", repr(plan))
        return Case(
            agent,
            plan,
            lambda: cluster.world.now,
            lambda text: cluster.trace.note(cluster.world.now, agent, "Case", text),
        )

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        process.loop.in_order = True
        previous = self._cluster.processes.get(process.name)
        if previous is None:
            return
        for case in self._cases.values():
            case.deploy()
        if previous.ended == "left" and self.options.nodes == 1:
            self._check_release(previous)

    def _check_release(self, stopped: ParticipantProcess) -> None:
        # Imported here, because few workloads need the command's code.
        from simulations.workloads.edits.payrolls.predictions import run_check

        def make_copy(name: str) -> Agent:
            case = self._cases[f"procedure/{name}"]
            return make_agent(Case(case.agent, case.plan, case.now, lambda _: None, case.release))

        hosts: dict[type[Agent], Callable[[str], Agent]] = {
            procedure: make_copy,
            inquiry: make_child,
            quotation: make_quotation,
        }
        findings = run_check(stopped, hosts)
        if findings is None:
            return
        for agent, case in self._cases.items():
            case.prediction = case.requests.verdict = findings.get(agent, ("passed", ""))[0]
            self._cluster.probes.hit(f"waits.check_{case.prediction}")

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        if agent.startswith("quotation/"):
            return make_quotation(agent.partition("/")[2])
        return make_agent(self._cases[agent]) if agent in self._cases else make_child(agent.partition("/")[2])

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Send what the workflows wait for. The long waits get theirs when the faults are over."""
        while True:
            self._raise_violations()
            if process.member:
                with suppress(SnapshotError):  # the participant is leaving or being restored
                    await self._respond(process)
                self._observe(process)
            await asyncio.sleep(_POLL_SECONDS)

    async def _respond(self, process: ParticipantProcess) -> None:
        for agent, case in self._cases.items():
            for name in sorted(case.awaited - case.sent):
                if self._is_due(name) and process.machine.router.is_here(agent):
                    message = OpenCase() if name == "start" else Consent(name, name)
                    await process.submit(agent, message, f"{agent}:{name}")
                    case.sent.add(name)
        for question in process.participant.questions():
            name = question.question.split()[0]
            if self._is_due(name) and not self._cases[question.agent].is_held:
                await process.participant.answer(question.token, name)

    def _is_due(self, wait: str) -> bool:
        return wait != LONG or self._cluster.healing

    def _observe(self, process: ParticipantProcess) -> None:
        for case in self._cases.values():
            if process.machine.router.is_here(case.agent):
                case.is_deployable |= case.is_durably_waiting()
        for turn in process.participant.parked:  # it stays parked here when the other worker restarts
            self.parked(process, turn)
        for host in process.scheduler.needing_attention():
            if host.hold_reason and not is_exact_hold(host.hold_reason):
                case, release = cast("Any", host.agent).assignment()
                case.held(release, host.hold_reason)
                self._cluster.probes.hit(f"waits.held_{case.plan.edit}")

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        case = self._cases[host.id]
        case.waits_since = None
        if is_exact_hold(host.hold_reason):  # `_observe` finds the others
            case.held_by_script(host.hold_reason)
            self._cluster.probes.hit(f"exact.waits.held_{case.plan.edit}")
            self._raise_violations()

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        # A worker that is leaving still lists the turn when another release already runs it elsewhere.
        (host,) = (host for host in process.hosts if host.id == turn.agent)
        case, release = cast("Any", host.agent).assignment()
        case.held(release, turn.reason)

    def _raise_violations(self) -> None:
        for case in self._cases.values():
            for violation in (*case.violations, *case.requests.violations):
                raise violation

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until each workflow has ended, or is held where it may be.

        Raises:
            Violation: I100, I102 or I103.
        """
        self._settle(cluster)
        if any(case.requests.is_held for case in self._cases.values()):
            for case in self._cases.values():
                case.roll_back()
            redeploy(cluster)
            self._settle(cluster)
        for case in self._cases.values():
            if case.requests.is_held:
                raise LivenessViolation(EXACT_INVARIANT, f"{case.agent} is held by both releases: {case.plan}")
        for case in self._cases.values():
            if case.has_ended and case.running_release:
                cluster.probes.hit(f"waits.continued_{case.plan.edit}")
        for process in cluster.processes.values():
            if process.member:
                process.run(self._check_questions(process), name="operator")
        cluster.world.run(cluster.world.now + 2 * _WITHDRAWN_SECONDS * SECOND)
        self._raise_violations()

    def _settle(self, cluster: SimulatedCluster) -> None:
        deadline = cluster.world.now + _FINISH_NS
        while True:
            cluster.world.run(cluster.world.now + 500 * MS)
            self._raise_violations()
            unfinished = [
                case for case in self._cases.values() if not (case.has_ended or case.is_held or case.requests.is_held)
            ]
            if not unfinished:
                return
            if cluster.world.now > deadline:
                raise LivenessViolation(INVARIANT, f"{unfinished[0].agent} does not finish: {unfinished[0].plan}")

    async def _check_questions(self, process: ParticipantProcess) -> None:
        await asyncio.sleep(_WITHDRAWN_SECONDS)
        for entry in await process.participant.effects():
            if entry.kind is Kind.QUESTION and entry.agent in self._cases:
                self._cases[entry.agent].question_is_open(entry.shown)
