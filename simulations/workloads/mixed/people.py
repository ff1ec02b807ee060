"""Simulated users and operator of the `mixed` workload.

Users submit jobs to *desks* (the agents that run them), cancel jobs, and send read-only queries. The operator settles
parked steps. Each action is reported to the oracle, so that it knows what to expect.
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
        self._oracle = workload.oracle
        self._options = workload.options
        self._random = stream(workload.options.seed, "mixed users")
        self.asking: set[ParticipantProcess] = set()
        """Processes on which a user awaits an acknowledgement, so that another job may still arrive."""

    def begin(self, process: ParticipantProcess) -> None:
        """Start a user and the operator on a process that has become a member."""
        assert process.driver is not None, "it is a member"
        process.run(self._use(process, process.driver), name="user")
        process.later(_POLL_NS, self._poll, process, set())

    async def _use(self, process: ParticipantProcess, driver: Driver) -> None:
        random = self._random
        jobs = self._oracle.cancels.jobs
        while True:
            await asyncio.sleep(log_uniform(random, 60, 700) / 1000)
            if process.now >= self._options.faults_ns or driver.lifetime.ended.is_set():
                return
            local_desks = [
                desk for desk in self._workload.desks if process.member and process.machine.router.is_here(desk)
            ]
            if not local_desks:
                continue
            desk = random.pick(local_desks)
            cancels = random.chance(2, 5) and "cancels" in self._options.features
            waiting = [message for host in process.hosts if host.id == desk for message, _ in host.unhandled()]
            waiting_jobs = [message.token for message in waiting if message.token in jobs]
            self.asking.add(process)
            with suppress(SnapshotError):  # the participant leaves or ends
                if cancels and waiting_jobs:
                    await self._cancel(process, driver, desk, random.pick([waiting_jobs[0], *waiting_jobs]))
                elif len(waiting) < _WAITING_MAX:
                    await self._submit(process, driver, desk)
            self.asking.discard(process)

    async def _submit(self, process: ParticipantProcess, driver: Driver, desk: str) -> None:
        cancels = self._oracle.cancels
        name = f"j{len(cancels.jobs)}"
        plan = generate_plan(self._options, name)
        job = cancels.jobs[name] = Job(desk, cleans_up=bool(plan.cleans_up), commits=False)
        cancels.note("Gives", f"{name} to {desk}")
        if plan.timer:
            await driver.input.take(desk, Later(name), f"timer of {name}")
        else:
            taken = await driver.input.take(desk, Work(name), name, call=True)
            process.run(self._await_reply(process, driver, desk, name, taken.id), name="caller")
        job.acknowledged = True

    async def _await_reply(
        self, process: ParticipantProcess, driver: Driver, desk: str, job: str, message: bytes
    ) -> None:
        with suppress(SnapshotError):
            outcome = await driver.replies.wait(desk, message, 5)
            if outcome.answer is not None:
                self._oracle.replied(process, job, outcome.answer.value)

    async def _cancel(self, process: ParticipantProcess, driver: Driver, desk: str, job: str) -> None:
        cancels = self._oracle.cancels
        # Mark the job before the request: the cancellation may take effect even if its response is lost.
        cancels.jobs[job].targeted = True
        cancels.note("Cancels", job)
        if await driver.input.cancel(desk, job):
            self._oracle.cancellation_acknowledged(process, job, in_handover=desk in driver.machine.router.closed)

    # --- readers ------------------------------------------------------------------------------------------------------

    def read(self, process: ParticipantProcess) -> None:
        """Query a desk that the leader has placed on this process: often during a restore, and rarely otherwise."""
        if process.now >= self._options.faults_ns:
            return
        process.later(_READ_NS, self.read, process)
        leader = process.cluster.log.leader
        desk = self._random.pick(self._workload.desks)
        if leader is None or process.driver is None or (process.member and not self._random.chance(1, 20)):
            return
        state = leader.ledger.state
        machine = process.machine
        if process.member and (machine.topology is None or machine.topology.version != state.topology.version):
            return  # a real read shares the control connection, so it cannot overtake the topology update
        if not process.member and (state.incarnation_begun or state.rollback is None):
            return
        memberships = (
            member for member in state.topology.members if member.session == machine.session and not member.leaving
        )
        if any(desk in member.agents or desk in member.shards - member.releasing for member in memberships):
            process.run(self._read(process, process.driver, desk), name="reader")

    async def _read(self, process: ParticipantProcess, driver: Driver, desk: str) -> None:
        name, version, body = driver.input.encoded(Look())
        request = Ingest(
            session=0, request=0, agent=desk, name=name, version=version, body=body, encoded=True, call=True
        )
        answer = await driver.input.take_request(request)
        if answer is not None and not answer.code:
            process.cluster.probes.hit("mixed.read")
            text = f"a read is taken as input, and waits behind the turns of its agent: {desk} at {process.name}"
            self._oracle.require(bool(answer.reply), "P10", text)

    # --- the operator -------------------------------------------------------------------------------------------------

    def _poll(self, process: ParticipantProcess, settling: set[str]) -> None:
        process.later(_POLL_NS, self._poll, process, settling)
        if not process.member:
            return
        for question in process.participant.questions():
            self._oracle.question_listed(question.question, question.token)
        for turn in process.participant.parked:
            if turn.token not in settling:
                settling.add(turn.token)
                process.run(self._settle(process, turn, settling), name="operator")

    async def _settle(self, process: ParticipantProcess, turn: Parked, settling: set[str]) -> None:
        """Settle a parked step according to what the bank actually did."""
        outcome = await self._workload.tools.find(self._workload.moved_refund(turn) or turn.token)
        settlement: Settlement = outcome if isinstance(outcome, DidNotHappen) else Happened(outcome)
        if turn.cause == "diverged" and isinstance(settlement, Happened):
            # A cancelled turn may not reach its renamed fee. The new step is then its refund, which must still run.
            is_same = "old_fee" in turn.reason and "new_fee" in turn.reason
            settlement = TakeRecorded() if is_same else DidNotHappen()
        with suppress(SnapshotError):  # if the turn is still parked, the next poll retries
            await process.settle(turn.token, settlement)
            process.cluster.probes.hit(f"mixed.settled_{turn.cause}")
        settling.discard(turn.token)
