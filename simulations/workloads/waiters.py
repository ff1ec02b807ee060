"""Workload `waiters`: turns that pay, wait in one of many ways for longer than `idle_after`, and pay again.

The agents go to sleep during the wait, and their turns are replayed when they wake. Users submit the jobs, answer each
question slowly and only once, and cancel some jobs. `simulations.oracles.recovery.waiting` checks the results.
A *zombie* is a process that was declared lost but is still running.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

import msgspec

from participant import (
    Agent,
    AnswerResult,
    Backoff,
    CallDeadlock,
    CallFailed,
    Context,
    DidNotHappen,
    QuestionExpired,
    Restoration,
    Retry,
    current,
    handler,
    keyed,
)
from participant.agents.steps.rules import WithSteps
from protocol.errors import SnapshotError
from simulations.oracles.recovery.waiting import WaitingOracle
from simulations.workloads.customers import Customers
from simulations.workloads.given_up_jobs import written_off_if_cancelled
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform

if TYPE_CHECKING:
    from participant import Question
    from participant.sinks.base import Sink
    from protocol.control.alerts import Alert
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

CASES: Final = ("case/0", "case/1", "case/2", "case/3", "folder/0")
WAYS: Final = (
    "ask",
    "ask",
    "expire",
    "race",
    "sleep",
    "call",
    "circle",
    "node",
    "tool",
    "limit",
    "commit",
    "awake",
    "awake in step",
)
_AGAIN: Final = Retry(attempts=1000, backoff=Backoff(first=0.5, factor=1))
_POLL_NS: Final = 300 * MS
_JOBS_MAX: Final = 5


class Job(msgspec.Struct, frozen=True):
    """A job that waits in one of the `WAYS`."""

    name: str
    way: str


class Case(Agent, kind="case", sleeps_while_waiting=True):
    """Runs jobs, and may go to sleep while one of them waits."""

    ends = keyed(str, str)
    process: ParticipantProcess

    def __init__(self, name: str, workload: Waiters) -> None:
        super().__init__(name)
        self._oracle = workload.oracle

    @handler
    async def on_job(self, ctx: Context, job: Job) -> str:
        with written_off_if_cancelled(ctx):
            return await self._do(ctx, job)

    async def _do(self, ctx: Context, job: Job) -> str:
        """Pay, wait and pay again. Uncommitted writes from before the wait must be reverted if the agent sleeps."""
        if job.way == "nothing":
            return ""
        if not ctx.committed:
            self._oracle.require(job.name not in self.ends, f"{self.id} handles {job.name} twice")
            self.ends[job.name] = ""
            # A handler that only calls its caller would withdraw that call at every attempt.
            must_act = job.way == "back"
            if must_act or ctx.message_id[0] % 3:
                await self._pay(ctx, f"before {job.name}")
            if job.way == "commit":
                await ctx.commit()
        self.ends[job.name] = outcome = await self._wait(ctx, job)
        await self._pay(ctx, f"after {job.name}")
        return outcome

    async def _wait(self, ctx: Context, job: Job) -> str:
        name = job.name
        with suppress(QuestionExpired, TimeoutError, CallDeadlock, CallFailed):
            match job.way:
                case "expire":
                    await ctx.ask(f"nobody {name}", timeout=2)
                case "race":
                    await asyncio.gather(self._ask(name), self._ask(f"{name} again"), ctx.sleep(1))
                case "sleep":
                    await ctx.sleep(2)
                case "call" | "circle":
                    way = "ask" if job.way == "call" else "back"
                    await ctx.call(f"case/for-{name}", Job(f"{name} there", way), timeout=None)
                case "back":
                    await self._ask(name)
                    await ctx.call(ctx.source, Job(name, "nothing"), timeout=None)
                case "node":
                    await ctx.step(self._node, name, repeatable=True)
                case "awake":
                    await self._ask_awake(name, whole_turn=True)
                case "awake in step":
                    await ctx.step(self._ask_awake, name, whole_turn=False, repeatable=True)
                case "tool":
                    await ctx.step(self._tool, name, resolve=cast("Any", WithSteps(lambda _: True, self._find)))
                case "limit":
                    async with asyncio.timeout(1.5):
                        await ctx.sleep(3600)
                case _:
                    await self._ask(name)
        return "done"

    async def _ask(self, name: str) -> None:
        self._oracle.seen(self.process, name, await current().ask(name, answer=int))

    async def _ask_awake(self, name: str, *, whole_turn: bool) -> None:
        """Wait as an adapter does while it holds something that a replay could not rebuild."""
        context: Any = current()
        host = context.host
        holder = host.turn if whole_turn else context
        holder.stays_awake = True
        try:
            await self._ask(name)
        except asyncio.CancelledError:
            self._oracle.require(host.suspended_turn is None, f"{self.id} sleeps although its turn must stay awake")
            raise

    async def _node(self, name: str) -> None:
        await self._pay(current(), f"inside {name}")
        await self._ask(name)

    async def _tool(self, name: str) -> None:
        host = current().host
        try:
            await self._ask(name)
        except asyncio.CancelledError:
            self._oracle.require(
                host.suspended_turn is None, f"{self.id} is suspended inside a step that must not be repeated"
            )
            raise

    async def _pay(self, ctx: Context, what: str) -> None:
        await ctx.step(self._charge, what, resolve=self._find, retry=_AGAIN)

    async def _charge(self, what: str, *, token: str) -> bool:
        process = self.process
        # A zombie's local effect ledger cannot fence it, so the bank does.
        if process.truth.superseded or process.machine.incarnation < process.cluster.oracles.history.incarnation:
            raise ConnectionError("the bank does not serve zombies")
        self._oracle.charged(what, token)
        return True

    async def _find(self, token: str) -> bool | DidNotHappen:
        return token in self._oracle.charges.values() or DidNotHappen()


class Folder(Case, kind="folder"):
    """A `Case` that runs an extra turn each time it wakes."""

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        """Run an empty turn before the suspended turn resumes."""


class Waiters(Customers):
    """The workload: on-demand `Case` and `Folder` agents, and their users."""

    messages: ClassVar[tuple[type, ...]] = (Job,)
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    hosted: ClassVar[tuple[type[Agent], ...]] = (Case, Folder)
    oracle: WaitingOracle  # type: ignore[mutable-override]  # it is set once

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.oracle = WaitingOracle(shared=self.shared)
        self.idle_after = log_uniform(self._random, 250 * MS, 600 * MS) / SECOND
        self._due: dict[str, int] = {}
        """Question text -> when a user will answer it."""
        self._jobs = self._answers = 0

    def agents(self, participant: str) -> list[Agent]:
        """Declare no agents: all are hosted on demand."""
        return []

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return (Case if kind == Case.kind else Folder)(name, self)

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        """Return no sinks: the agents emit nothing."""
        return []

    def begin(self, process: ParticipantProcess) -> None:
        """Start the users when a process first becomes a member."""
        if not process.users_started and process.host is None:
            process.users_started = True
            process.later(self._random.below(_POLL_NS), self._visit, process, set())

    def _visit(self, process: ParticipantProcess, answering: set[str]) -> None:
        process.later(_POLL_NS, self._visit, process, answering)
        if not process.member:
            return
        random = self._random
        now = process.cluster.world.now
        if now < self.options.faults_ns and process.machine.router.is_here(case := random.pick(CASES)):
            process.run(self._use(process, case), name="user")
        for alert in process.scheduler.calls.deadlocks.withdrawals.alerts():
            process.run(self._end_deadlock(process, alert), name="operator")
        for asked in process.participant.questions():
            due = self._due.setdefault(asked.question, now + random.below(3 * SECOND))
            wanted = not asked.question.startswith("nobody") and not self.oracle.has_answer(process, asked.token)
            if wanted and now >= due and asked.token not in answering:
                others = [peer for peer in process.cluster.processes.values() if peer.member and self.shared]
                target = random.pick([process, process, *others])
                if target is process:
                    answering.add(asked.token)
                target.run(self._answer(target, asked, answering), name="person")

    async def _use(self, process: ParticipantProcess, case: str) -> None:
        assert process.driver is not None, "it is a member"
        asleep = [message.token for message in process.driver.sleepers.messages_of(case) if message.token]
        with suppress(SnapshotError):  # the participant leaves or ends
            if asleep and self._random.chance(1, 4):
                name = self._random.pick(asleep)
                self.oracle.cancelled.add(name)
                await process.driver.input.cancel(case, name)
                process.cluster.probes.hit("waiting.cancelled")
            elif self._jobs < _JOBS_MAX:
                self._jobs += 1
                job = Job(f"j{self._jobs}", self._random.pick(WAYS))
                await process.driver.input.take(case, job, job.name)
                self.oracle.given.add(job.name)

    async def _end_deadlock(self, process: ParticipantProcess, alert: Alert) -> None:
        """A circle of turns that have acted waits for a person. Cancel the job that has begun it."""
        assert process.driver is not None, "it is a member"
        (name,) = set(re.findall(r"case/for-(j\d+)", alert.detail))
        self.oracle.cancelled.add(name)
        with suppress(SnapshotError):  # the alert lasts, so the next visit retries
            await process.driver.input.cancel(alert.agent, "")
            process.cluster.probes.hit("waiting.deadlock_ended")

    async def _answer(self, process: ParticipantProcess, asked: Question, answering: set[str]) -> None:
        self._answers += 1
        value = self._answers
        with suppress(SnapshotError):  # if the question is still open, the next poll retries
            result = await process.participant.answer(asked.token, value)
            self.oracle.answered(process, asked, value if result is AnswerResult.TAKEN else None)
        answering.discard(asked.token)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.oracle.raise_deferred()

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.oracle.require_done(cluster)
