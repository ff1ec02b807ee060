"""Simulated users and operator of the `mixed` workload.

Users submit jobs to *desks* (the agents that run them), cancel jobs, and send read-only queries. The operator settles
parked steps. Each action is reported to the oracle, so that it knows what to expect. A `life` is one process instance.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant import DidNotHappen
from participant.runtime.execution.steps.settlement import Happened, Settlement, TakeRecorded
from protocol.control.messages import Ingest
from protocol.errors import SnapshotError
from simulations.oracles.delivery.cancels import Job
from simulations.workloads.mixed.agents import Later, Look, Work
from simulations.workloads.mixed.plans import generate_plan
from simulations.world.event_queue import MS
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from participant.effects.parked import Parked
    from participant.runtime.lifecycle.driver import Driver
    from simulations.cluster.participant import ParticipantProcess
    from simulations.workloads.mixed.workload import Mixed

_POLL_NS: Final = 200 * MS
_READ_NS: Final = 30 * MS
_WAITING_MAX: Final = 3
"""Users submit no job to a desk that has this many unhandled messages."""


class Users:
    """Sends requests directly to the process that hosts a desk, as the HTTP API does."""

    def __init__(self, workload: Mixed) -> None:
        self._workload = workload
        self._oracle = workload.judged
        self._options = workload.options
        self._random = stream(workload.options.seed, "mixed users")
        self.asking: set[ParticipantProcess] = set()
        """Processes on which a user awaits an acknowledgement, so that another job may still arrive."""

    def begin(self, life: ParticipantProcess) -> None:
        """Start a user and the operator on a process that has become a member."""
        assert life.driver is not None, "it is a member"
        life.run(self._use(life, life.driver), name="user")
        life.later(_POLL_NS, self._poll, life, set())

    async def _use(self, life: ParticipantProcess, driver: Driver) -> None:
        random = self._random
        jobs = self._oracle.cancels.jobs
        while True:
            await asyncio.sleep(log_uniform(random, 60, 700) / 1000)
            if life.now >= self._options.faults_ns or driver.lifetime.ended.is_set():
                return
            local_desks = [desk for desk in self._workload.desks if life.member and life.machine.router.is_here(desk)]
            if not local_desks:
                continue
            desk = random.pick(local_desks)
            cancels = random.chance(2, 5) and "cancels" in self._options.features
            waiting = [message for host in life.hosts if host.id == desk for message, _ in host.unhandled()]
            waiting_jobs = [message.token for message in waiting if message.token in jobs]
            self.asking.add(life)
            with suppress(SnapshotError):  # the participant leaves or ends
                if cancels and waiting_jobs:
                    await self._cancel(life, driver, desk, random.pick([waiting_jobs[0], *waiting_jobs]))
                elif len(waiting) < _WAITING_MAX:
                    await self._submit(life, driver, desk)
            self.asking.discard(life)

    async def _submit(self, life: ParticipantProcess, driver: Driver, desk: str) -> None:
        cancels = self._oracle.cancels
        name = f"j{len(cancels.jobs)}"
        plan = generate_plan(self._options, name)
        job = cancels.jobs[name] = Job(desk, tidies=bool(plan.tidies), commits=False)
        cancels.note("Gives", f"{name} to {desk}")
        if plan.timer:
            await driver.input.take(desk, Later(name), f"timer of {name}")
        else:
            taken = await driver.input.take(desk, Work(name), name, call=True)
            life.run(self._await_reply(life, driver, desk, name, taken.id), name="caller")
        job.acknowledged = True

    async def _await_reply(self, life: ParticipantProcess, driver: Driver, desk: str, job: str, message: bytes) -> None:
        with suppress(SnapshotError):
            outcome = await driver.replies.wait(desk, message, 5)
            if outcome.answer is not None:
                self._oracle.replied(life, job, outcome.answer.value)

    async def _cancel(self, life: ParticipantProcess, driver: Driver, desk: str, job: str) -> None:
        cancels = self._oracle.cancels
        # Mark the job before the request: the cancellation may take effect even if its response is lost.
        cancels.jobs[job].targeted = True
        cancels.note("Cancels", job)
        if await driver.input.cancel(desk, job):
            self._oracle.cancellation_acknowledged(life, job)

    # --- readers ------------------------------------------------------------------------------------------------------

    def read(self, life: ParticipantProcess) -> None:
        """Query a desk that the leader has placed on this process: often during a restore, and rarely otherwise."""
        if life.now >= self._options.faults_ns:
            return
        life.later(_READ_NS, self.read, life)
        leader = life.cluster.log.leader
        desk = self._random.pick(self._workload.desks)
        if leader is None or life.driver is None or (life.member and not self._random.chance(1, 20)):
            return
        state = leader.ledger.state
        machine = life.machine
        if life.member and (machine.topology is None or machine.topology.version != state.topology.version):
            return  # a real read shares the control connection, so it cannot overtake the topology update
        if not life.member and (state.incarnation_begun or state.rollback is None):
            return
        memberships = (
            member for member in state.topology.members if member.session == machine.session and not member.leaving
        )
        if any(desk in member.agents or desk in member.shards - member.releasing for member in memberships):
            life.run(self._read(life, life.driver, desk), name="reader")

    async def _read(self, life: ParticipantProcess, driver: Driver, desk: str) -> None:
        name, version, body = driver.input.encoded(Look())
        request = Ingest(
            session=0, request=0, agent=desk, name=name, version=version, body=body, encoded=True, call=True
        )
        answer = await driver.input.take_request(request)
        if answer is not None and not answer.code:
            life.cluster.probes.hit("mixed.read")
            text = f"a read is taken as input, and waits behind the turns of its agent: {desk} at {life.name}"
            self._oracle.require(bool(answer.reply), "P10", text)

    # --- the operator -------------------------------------------------------------------------------------------------

    def _poll(self, life: ParticipantProcess, settling: set[str]) -> None:
        life.later(_POLL_NS, self._poll, life, settling)
        if not life.member:
            return
        for question in life.participant.questions():
            self._oracle.question_listed(question.question, question.token)
        for turn in life.participant.parked:
            if turn.token not in settling:
                settling.add(turn.token)
                life.run(self._settle(life, turn, settling), name="operator")

    async def _settle(self, life: ParticipantProcess, turn: Parked, settling: set[str]) -> None:
        """Settle a parked step according to what the bank actually did."""
        outcome = await self._workload.tools.find(turn.token)
        settlement: Settlement = outcome if isinstance(outcome, DidNotHappen) else Happened(outcome)
        if turn.cause == "diverged" and isinstance(settlement, Happened):
            # A cancelled turn never reaches its renamed fee. The new step is then its refund, which must still run.
            is_same = "old_fee" in turn.reason and "new_fee" in turn.reason
            settlement = TakeRecorded() if is_same else DidNotHappen()
        with suppress(SnapshotError):  # if the turn is still parked, the next poll retries
            await life.settle(turn.token, settlement)
            life.cluster.probes.hit(f"mixed.settled_{turn.cause}")
        settling.discard(turn.token)
