"""Assembles the `payrolls` workload: releases that alternate at restarts, and users. There is no operator.

With two hosts, a restart is a step of a rolling deploy or of its rollback. With one, each graceful restart is preceded
by ``cleancut check``.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

from participant.agents.failures.policies import DeadLettered, Stopped
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.bank import INVARIANT
from simulations.workloads.edits.payrolls.oracle import Payroll
from simulations.workloads.edits.payrolls.plans import generate_plan
from simulations.workloads.edits.payrolls.programs import CLASSES, make_agent, make_message
from simulations.workloads.edits.requests import EXACT_INVARIANT, is_exact_hold, redeploy
from simulations.workloads.workflows import RecordForms
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_PAYROLLS: Final = 8
_POLL_SECONDS: Final = 0.25
_FINISH_NS: Final = 30 * SECOND
_UNSYNCED_NS: Final = 60 * MS
"""With a turn log, a result's sync begins up to 20 ms after it has returned, and takes time too."""


class Payrolls(WorkloadWithoutTotal):
    """The workload."""

    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = CLASSES[0]
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(self.options.seed, "payrolls")
        self._release = self._random.below(2)
        self._releases: dict[ParticipantProcess, int] = {}
        self._incarnation = 0
        self.forms = RecordForms()
        self._random.next()  # unused, but saved runs depend on the draws that follow
        self._is_rolling_back = False
        self.idle_after = self._random.pick((None, None, 0.3))
        self._payrolls = {str(number): self._generate(str(number)) for number in range(_PAYROLLS)}

    def _generate(self, name: str) -> Payroll:
        cluster = self._cluster
        random = stream(self.options.seed, f"payroll {name}")
        plan = generate_plan(random)
        agent = f"{plan.kind}/{name}"
        cluster.trace.note(0, agent, "Plan", repr(plan))
        return Payroll(
            agent,
            plan,
            random,
            lambda text: cluster.trace.note(cluster.world.now, agent, "Payroll", text),
            now=lambda: cluster.world.now,
        )

    def _payroll_of(self, agent: str) -> Payroll:
        return self._payrolls[agent.partition("/")[2]]

    # --- releases -----------------------------------------------------------------------------------------------------

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Give most new processes the other release."""
        process.loop.in_order = True
        if self._random.chance(4, 5) and not self._is_rolling_back:
            self._release = 1 - self._release
        self._releases[process] = self._release
        previous = self._cluster.processes.get(process.name)
        if previous is None:
            return
        for payroll in self._payrolls.values():
            payroll.requests.verdict = ""
        if previous.ended != "left":
            self._interrupt()
            if self.options.turns:
                for payroll in self._payrolls.values():
                    payroll.may_lose_results(since=previous.now - _UNSYNCED_NS)
        elif self.options.nodes == 1:
            self._check_release(previous)

    def _check_release(self, stopped: ParticipantProcess) -> None:
        # Imported here, because no other workload needs the command's code.
        from simulations.workloads.edits.payrolls.predictions import predict

        for name, prediction in predict(stopped, self._payrolls, self._release).items():
            payroll = self._payrolls[name]
            if payroll.releases_seen:
                payroll.predicted(self._release, prediction)
                self._cluster.probes.hit(f"payrolls.check_{prediction.verdict}")

    def check_fenced(self, incarnation: int) -> None:
        if incarnation > self._incarnation:
            self._incarnation = incarnation
            self._interrupt()

    def _interrupt(self) -> None:
        for payroll in self._payrolls.values():
            payroll.interrupted()
            payroll.prediction = None
            payroll.requests.verdict = ""

    def agents(self, participant: str) -> list[Agent]:
        return []

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        return CLASSES[self._releases[process]]

    def take(self, agent: str) -> Agent:
        return make_agent(self._payroll_of(agent), self._release)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        return make_agent(self._payroll_of(agent), self._releases[process])

    # --- users --------------------------------------------------------------------------------------------------------

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Send the messages and answers that payrolls wait for, each after a random time."""
        while True:
            self._raise_violations()
            for payroll in self._payrolls.values():
                for number in sorted(payroll.awaited - payroll.acknowledged):
                    if self._is_due(process) and process.machine.router.is_here(payroll.agent):
                        await self._send(process, payroll, number)
            for question in process.participant.questions() if process.member else ():
                payroll = self._payroll_of(question.agent)
                # A rollback can put a held turn to sleep again, and only an answer wakes it then.
                may_continue = not payroll.has_stopped or (self._is_rolling_back and payroll.requests.is_held)
                if self._is_due(process) and may_continue:
                    process.run(self._answer(process, question.token), name="user")
            await asyncio.sleep(_POLL_SECONDS)

    def _is_due(self, process: ParticipantProcess) -> bool:
        return process.member and (self._cluster.healing or bool(self._random.chance(1, 4)))

    async def _send(self, process: ParticipantProcess, payroll: Payroll, number: int) -> None:
        release = self._releases[process]
        note = "urgent" if release and payroll.plan.edit == "message-field" else ""
        if note:
            payroll.unread_notes.add(number)
        with suppress(SnapshotError):  # the participant is leaving or being restored, and the user tries again
            await process.submit(payroll.agent, make_message(number, release, note), f"{payroll.agent}:{number}")
            payroll.acknowledged.add(number)

    async def _answer(self, process: ParticipantProcess, token: str) -> None:
        with suppress(SnapshotError):  # as in `_send`
            await process.participant.answer(token, value=True)

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        self._stopped(process, turn.agent, turn.reason)

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        if isinstance(letter, DeadLettered):
            self._stopped(process, letter.agent, letter.reason)
        else:
            super().on_dead_letter(process, letter)

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        payroll = self._payroll_of(host.id)
        if is_exact_hold(host.hold_reason):
            payroll.held(host.hold_reason)
            self._cluster.probes.hit(f"exact.payrolls.held_{payroll.plan.edit}")
        self._raise_violations()

    def _stopped(self, process: ParticipantProcess, agent: str, reason: str) -> None:
        self._payroll_of(agent).stopped(self._releases[process], reason)
        self._cluster.probes.hit("payrolls.stopped")
        self._raise_violations()

    def _raise_violations(self) -> None:
        for payroll in self._payrolls.values():
            for violation in (*payroll.violations, *payroll.requests.violations):
                raise violation

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until each payroll has ended, or has stopped where it may. A held one must end with some release.

        Raises:
            Violation: I100, I102 or I103.
        """
        self._settle(cluster)
        self._is_rolling_back = True
        held = [payroll for payroll in self._payrolls.values() if payroll.requests.is_held]
        # Two hosts may have different releases, so each release gets its turn on both.
        for _ in range(2 * self.options.nodes):
            if held:
                self._release = 1 - self._release
                redeploy(cluster)
                self._settle(cluster)
                held = [payroll for payroll in held if payroll.requests.is_held]
        if held:
            raise LivenessViolation(EXACT_INVARIANT, f"{held[0].agent} is held by both releases: {held[0].plan}")

    def _settle(self, cluster: SimulatedCluster) -> None:
        deadline = cluster.world.now + _FINISH_NS
        while True:
            cluster.world.run(cluster.world.now + 500 * MS)
            self._raise_violations()
            unfinished = [payroll for payroll in self._payrolls.values() if not self._is_settled(payroll)]
            if not unfinished:
                break
            if cluster.world.now > deadline:
                first = unfinished[0]
                raise LivenessViolation(INVARIANT, f"{first.agent} does not finish: {first.plan}")
        for payroll in self._payrolls.values():
            if payroll.has_ended and not (payroll.has_stopped or payroll.has_finished):
                payroll.finished()
                if len(payroll.releases_seen) > 1:
                    cluster.probes.hit(f"payrolls.continued_{payroll.plan.edit}")
                    cluster.probes.hit(f"payrolls.continued_{payroll.plan.spelling}")
        self._raise_violations()

    def _is_settled(self, payroll: Payroll) -> bool:
        releases = {self._releases[process] for process in self._cluster.processes.values()}
        if payroll.unread_notes and 0 in releases:
            return True  # the message may be held for a worker that can read it
        if payroll.requests.is_held:
            return True
        if payroll.has_stopped:
            return any(payroll.may_stop(release) for release in releases)
        return payroll.has_ended
