"""Workload `tasks`: users start tasks, pause or cancel some, and wait for all of them.

A task is one message that hops between on-demand agents, so it is often only in a channel or in the timer of a sleeping
agent. That is the hard case for termination detection. `simulations.oracles.delivery.tasks` checks it.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - handlers and users await
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, Context, handler
from protocol.errors import Refused, SnapshotError
from simulations.oracles.delivery.tasks import TaskOracle
from simulations.workloads.customers import Customers
from simulations.workloads.given_up_jobs import written_off_if_cancelled
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant.sinks.base import Sink
    from protocol.control.tasks import TaskAction, TaskStatus
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_WAYS: Final = ("send", "send", "send", "step", "step", "timer", "call", "child")
_RELAYS: Final = 4
_TASKS_MAX: Final = 2
_DONE_NS: Final = 90 * SECOND
_STOPPED_BY: Final[ContextVar[object]] = ContextVar("the pause or cancellation that preceded a step")


class Hop(msgspec.Struct, frozen=True):
    """The rest of a task's route: what each further turn does."""

    task: str
    ways: tuple[str, ...]


class Relay(Agent, kind="relay"):
    """Handles one hop, and passes the message on."""

    def __init__(self, name: str, oracle: TaskOracle) -> None:
        super().__init__(name)
        self._oracle = oracle
        self.process: ParticipantProcess

    @handler
    async def on_hop(self, ctx: Context, hop: Hop) -> None:
        with written_off_if_cancelled(ctx):
            await self._hop(ctx, hop)

    async def _hop(self, ctx: Context, hop: Hop) -> None:
        oracle = self._oracle
        oracle.turn_started(hop.task, self.process.truth.incarnation)
        way = hop.ways[0]
        rest = Hop(hop.task, hop.ways[1:])
        if way in {"step", "called"}:
            for number in (2 * len(hop.ways), 2 * len(hop.ways) + 1):
                _STOPPED_BY.set(oracle.stopped.get(hop.task))
                await ctx.step(self.act, hop.task, number, idempotent=True)
                oracle.last_step_epoch = self.process.machine.newest_epoch
        elif way == "call":
            await ctx.call("relay/aide", Hop(hop.task, ("called", *rest.ways)), timeout=None)
        elif way == "child":
            await self._wait_for_child(ctx, f"{hop.task}/{len(hop.ways)}")
        if way == "timer":
            ctx.after(1, rest)
        elif rest.ways and way != "called":
            # Children have agents of their own, because the parent's agent handles nothing while it waits.
            ctx.send(f"relay/{hop.task.count('/')}-{len(rest.ways) % _RELAYS}", rest)

    async def _wait_for_child(self, ctx: Context, child: str) -> None:
        if not ctx.committed:
            self._oracle.expected[child] = 2
            ctx.send("relay/1-0", Hop(child, ("send", "send", "step")), task=child)
            await ctx.commit()
        self._oracle.wait_returned(await ctx.wait_task(child), self.process.truth.incarnation)
        self.process.cluster.probes.hit("task.awaited_by_agent")

    async def act(self, task: str, number: int) -> None:
        """The function of all steps."""
        self._oracle.step_started(task, number, _STOPPED_BY.get())
        await asyncio.sleep(0.1)


class Tasks(Customers):
    """The workload: on-demand relays, and a user at each participant."""

    messages: ClassVar[tuple[type, ...]] = (Hop,)
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    hosted: ClassVar[tuple[type[Agent], ...]] = (Relay,)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.shared = True
        self.idle_after = self._random.pick((0.2, 30.0))
        self._oracle = TaskOracle(cluster)
        self._started = 0
        self._acknowledged: list[str] = []
        self._unfinished: set[str] = set()
        self._controlling: set[ParticipantProcess] = set()
        """The processes whose users await the answer to a pause, resume or cancellation."""

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        return Relay(agent.partition("/")[2], self._oracle)

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        return []

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        await asyncio.sleep(max(0, 1200 * MS - process.now) / SECOND)
        with suppress(SnapshotError):  # the participant leaves or ends
            if self._acknowledged and self.switch.on:
                # A new process waits at once, while input may still be replayed.
                await self._wait(process, self._acknowledged[-1])
            while process.now < self.options.faults_ns and self._started < _TASKS_MAX:
                await asyncio.sleep(self._random.below(500) / 1000)
                task = await self._start(process)
                await asyncio.gather(self._wait(process, task), self._control(process, task))

    async def _start(self, process: ParticipantProcess) -> str:
        random = self._random
        self._started += 1
        task = f"task {self._started}"
        ways = [random.pick(_WAYS) for _ in range(random.below(4))]
        ways += ["send"] * random.pick((0, 0, 8)) + ["step"]
        self._oracle.expected[task] = 2 * (ways.count("step") + ways.count("call"))
        await process.submit(f"relay/0-{random.below(_RELAYS)}", Hop(task, tuple(ways)), task)
        self._acknowledged.append(task)
        return task

    async def _control(self, process: ParticipantProcess, task: str) -> None:
        plans: tuple[tuple[TaskAction, ...], ...] = ((), ("cancel",), ("pause", "resume"), ("pause", "cancel"))
        for number, action in enumerate(self._random.pick(plans)):
            await asyncio.sleep(self._random.below(1000 if number else 150) / 1000)
            if not self.switch.on:
                return
            if action == "resume":
                self._oracle.stopped.pop(task, None)
            elif action == "cancel":
                self._oracle.may_be_cancelled.add(task)
            self._controlling.add(process)
            try:
                status = await _request(process, task, action)
            finally:
                self._controlling.discard(process)
            if status.state in {"paused", "cancelled"} and not status.unanswered and self.switch.on:
                self._oracle.stopped.setdefault(task, object())
                process.cluster.probes.hit(f"task.{status.state}")

    async def _wait(self, process: ParticipantProcess, task: str) -> TaskStatus:
        status = await _request(process, task, "wait")
        self._oracle.wait_returned(status, process.truth.incarnation)
        return status

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self._oracle.raise_deferred()

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Resume all tasks, and demand that they finish. Then time the detection of one more.

        Raises:
            Violation: I95.
        """
        self.switch.on = False
        self._unfinished = {"last"}
        process = next(process for process in cluster.processes.values() if process.member)
        process.run(self._finish(process), name="operator")
        finished = cluster.world.run(cluster.world.now + _DONE_NS, until=lambda: not self._unfinished)
        self._oracle.raise_deferred()
        if not finished:
            raise LivenessViolation("I95", f"waits for {sorted(self._unfinished)} do not return")

    async def _finish(self, process: ParticipantProcess) -> None:
        # Concurrent requests have no order, so an unanswered pause could take effect after the final resume.
        while not self._controlling.isdisjoint(process.cluster.processes.values()):  # noqa: ASYNC110 - on other loops
            await asyncio.sleep(0.1)
        self._unfinished.update(self._acknowledged)
        self._oracle.stopped.clear()

        async def finish(task: str) -> None:
            with suppress(Refused):  # it is cancelled
                await _request(process, task, "resume")
            await self._wait(process, task)
            self._unfinished.remove(task)

        await asyncio.gather(*map(finish, self._acknowledged))
        self._oracle.expected["last"] = 2
        await process.submit("relay/0-0", Hop("last", ("send", "step")), "last")
        status = await self._wait(process, "last")
        if status.epoch > self._oracle.last_step_epoch + 2:
            self._oracle.fail(
                "I95", f"a task ended in epoch {self._oracle.last_step_epoch}, its wait in {status.epoch}"
            )
        self._unfinished.remove("last")

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self._oracle.raise_deferred()


async def _request(process: ParticipantProcess, task: str, action: TaskAction) -> TaskStatus:
    assert process.driver is not None, "it is a member"
    return await process.driver.local_tasks().requests.send(task, action, None)
