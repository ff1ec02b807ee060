"""Workload `sub-agents`: like `cancels`, but a job books and waits in nested steps, like a sub-agent inside a tool.

A framework adapter completes a cancelled turn's transcript from what that execution has observed. A turn that is
cancelled while it is not running must therefore first replay as far into its nested steps as it had got. Otherwise the
model would forget a payment. A *lane* names a concurrent branch of a turn, and stays the same on replay.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant import CallCancelled, DidNotHappen, current
from participant.agents.steps.rules import StepUndecided, WithSteps
from participant.agents.steps.spec import StepSpec
from participant.state.fields import TURN_CONTEXT
from protocol.errors import SnapshotError
from simulations.oracles.delivery.cancels import Booking
from simulations.workloads.cancels import Cancels

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from participant import Context
    from participant.effects.parked import Parked
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.delivery.cancels import JobRun
    from simulations.workloads.cancels import Work

_NESTINGS: tuple[tuple[str, ...], ...] = (
    ("node",),
    ("tool",),
    ("node", "tool"),
    ("tool", "node", "tool"),
    ("act",),
    ("node", "act"),
)
"""Step nestings, outermost first. After a crash a ``node`` or ``tool`` reruns, while an ``act`` needs an operator."""


class Part:
    """Wraps the body of an outer step, as `cleancut.adapters.turns.Work` does."""

    __cleancut_step__ = StepSpec(catches_up=True)

    def __init__(self, inside: Callable[[], Awaitable[None]]) -> None:
        self._inside = inside

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return ()

    async def run(self, job: str) -> None:
        del job  # it only distinguishes this step from those of other jobs
        await self._inside()


class Delegate(Part):
    """The body of a ``tool``. Its claim says that it only runs agents."""

    __cleancut_step__ = StepSpec(catches_up=True, only_runs_agents=True)


class SubAgents(Cancels):
    """The workload. Half of the jobs also run an ``insure`` tool concurrently with the booking."""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self._acting: dict[str, str] = {}
        """Agent -> the job whose latest execution has an unfinished ``insure`` step inside an ``act``."""
        self._how: dict[str, Any] = {
            "node": {"repeatable": True},
            "tool": {"resolve": WithSteps(lambda _: True, self._call_again)},
            "act": {"resolve": WithSteps(lambda _: False)},
        }

    async def _call_again(self, token: str) -> DidNotHappen:
        """Resolve a tool whose records are lost, as an operator would: it has no effect of its own, so rerun it."""
        ledgers_lost = bool(cast("Context", TURN_CONTEXT.get()).host.unreachable_ledgers)
        self.oracle.expect(ledgers_lost, f"tool {token} has only run agents, but it needs a decision to continue")
        return DidNotHappen()

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        if turn.cause != "in-doubt":
            super().parked(process, turn)
        process.cluster.probes.hit("turn.parked")
        job = self._acting.get(turn.agent)
        self.oracle.expect(job is None, f"{job} is parked in the middle of another tool, which is now in doubt, too")
        process.run(self._settle(process, turn.token), name="operator")

    async def _settle(self, process: ParticipantProcess, token: str) -> None:
        await asyncio.sleep(self._seconds(300))
        while token in process.parked_steps():
            with suppress(SnapshotError):
                await process.settle(token, DidNotHappen())
                return
            await asyncio.sleep(self._seconds(300))

    @asynccontextmanager
    async def _straggler(self, job: str) -> AsyncIterator[None]:
        """Run a background task that tries to start a step after the turn is cancelled, but before the task is.

        That window is normally a few loop iterations, which random timing almost never hits.
        """
        unwinding = asyncio.Event()

        async def call_late() -> None:
            await unwinding.wait()
            await current().step(self._late_tool, job, idempotent=True)

        task = asyncio.create_task(call_late())
        try:
            yield
        except asyncio.CancelledError:
            if current().cancelled:
                unwinding.set()
                await asyncio.sleep(0.05)
            raise
        finally:
            task.cancel()

    async def _late_tool(self, job: str, token: str) -> None:
        self.oracle.expect(holds=False, text=f"{job} is cancelled, but a task inside its tool starts step {token}")

    async def _wrapped_act(self, part: Part, job: str) -> None:
        """Run an ``act`` directly inside another. Parking here would put the outer one in doubt a second time."""
        try:
            await current().step(part.run, job, name="wrapped act", timeout=None, **self._how["act"])
        except StepUndecided as undecided:
            # Doubt that comes from a lost effect ledger cannot be known before the step is reached.
            was_interrupted = undecided.why.startswith("`wrapped act` was started")
            self.oracle.expect(not was_interrupted, f"{job} restarts before the step inside it is decided")
            raise

    async def book_and_wait(self, ctx: Context, work: Work, run: JobRun) -> None:
        async def inside(names: tuple[str, ...], lane: str, innermost: Callable[[], Awaitable[None]]) -> None:
            if not names:
                await innermost()
                return
            # If records may have been lost, a tool is not rerun either. The model is told that its outcome is unknown.
            run.in_doubt |= names[0] == "act" or (names[0] == "tool" and bool(ctx.host.unreachable_ledgers))
            wrapper = Delegate if names[0] == "tool" else Part
            part = wrapper(lambda: inside(names[1:], lane, innermost))
            if names[0] == "act" and ctx.message_id[8] % 2:
                part = Part(partial(self._wrapped_act, part, f"{work.name} {lane}"))
            try:
                with current().lane(lane):
                    how = self._how[names[0]]
                    await current().step(part.run, f"{work.name} {lane}", name=names[0], timeout=None, **how)
            except ConnectionError, CallCancelled:  # a cancellation first ends the call, whose error is then recorded
                ended(lane)
                raise
            ended(lane)

        def ended(lane: str) -> None:
            """Record what the job now knows, as an adapter does with a step's outcome. Jobs fail only after booking."""
            run.knows = run.knows if lane == "insures" else Booking.ENDED
            run.insures |= lane != "books"

        async def insure() -> None:
            run.insures = True
            if second[-1] == "act":
                self._acting[ctx.self_id] = work.name
            await current().step(self.tool, "insure", work.name, idempotent=True)
            self._acting.pop(ctx.self_id, None)

        async def book() -> None:
            async with self._straggler(work.name) if ctx.message_id[6] % 3 == 0 else nullcontext():
                await Cancels.book_and_wait(self, current(), work, run)

        async def slow_start() -> None:
            """Try to start a tool's first nested step after the cancellation."""
            for _ in range(30):
                await asyncio.sleep(0.01)
                if run.cancelled:
                    await current().step(self._late_tool, work.name, idempotent=True)

        async def tools() -> None:
            books = partial(inside, first, "books", book)
            if ctx.message_id[4] % 2:
                await books()
            elif first[-1] == second[-1] == "act":
                # If both are in doubt, the first is settled first, and is running when the other parks the turn.
                await _side_by_side(partial(inside, second, "insures", insure), books)
            else:
                await _side_by_side(books, partial(inside, second, "insures", insure))

        self._acting.pop(ctx.self_id, None)
        first, second = (_NESTINGS[byte % len(_NESTINGS)] for byte in ctx.message_id[2:4])
        if work.waits == "call" and first[-1] == "act":
            # A cancelled call is not repeated after a rollback, so the helper's question would stay in its ledger.
            first = (*first[:-1], "tool")
        await inside(("node",) if ctx.message_id[5] % 3 == 0 else (), "both", tools)
        if ctx.message_id[7] % 2:
            # It has no nested records, so only its claim lets it continue.
            resolve = WithSteps(lambda _: False, self._call_again)
            await ctx.step(Delegate(slow_start).run, work.name, name="slow", timeout=None, resolve=resolve)


async def _side_by_side(*calls: Callable[[], Awaitable[None]]) -> None:
    """Run calls concurrently, as a framework does: an error waits for the other calls, but parking does not."""

    async def ended(call: Callable[[], Awaitable[None]]) -> ConnectionError | None:
        try:
            await call()
        except ConnectionError as error:
            return error
        return None

    for error in filter(None, await asyncio.gather(*map(ended, calls))):
        raise error
