"""Workload `sub-agents`: as `cancels`, but a job books and waits inside steps, as an adapter's sub-agent does inside a tool.

An adapter closes the transcript of a cancelled turn with what that run has seen. So a turn that is cancelled while it does
not run must first come as far inside these steps as it had, or the model would forget a payment.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant import DidNotHappen, current
from participant.agents.steps.rules import WithSteps
from protocol.errors import SnapshotError
from simulations.oracles.delivery.cancels import Booking
from simulations.workloads.cancels import Cancels

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant import Context
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.oracles.delivery.cancels import JobRun
    from simulations.workloads.cancels import Work

_NESTINGS = (("node",), ("tool",), ("node", "tool"), ("tool", "node", "tool"), ("act",), ("node", "act"))
"""After a crash a node and a tool are called again. An act is a tool about which a person has to decide."""


class Part:
    """The function of a node or a tool, as `cleancut.adapters.turns.Work` is."""

    __cleancut_catches_up__ = True

    def __init__(self, inside: Callable[[], Awaitable[None]]) -> None:
        self._inside = inside

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return ()

    async def run(self, job: str) -> None:
        del job  # it tells this step from those of other jobs
        await self._inside()


async def _call_again(_token: str) -> DidNotHappen:
    """What a person would say of a tool whose effect ledger is lost. It has no effect of its own."""
    return DidNotHappen()


_HOW: dict[str, Any] = {
    "node": {"repeatable": True},
    "tool": {"resolve": WithSteps(lambda _: True, _call_again)},
    "act": {"resolve": WithSteps(lambda _: False)},
}


class SubAgents(Cancels):
    """The workload. Half of the jobs also insure, in a tool beside the one that books."""

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self._acting: dict[str, str] = {}
        """By agent: the job whose newest run has not come to the end of an act that insures."""

    def parked(self, life: ParticipantLife, turn: Parked) -> None:
        if turn.cause != "in-doubt":
            super().parked(life, turn)
        life.cluster.probes.hit("turn.parked")
        job = self._acting.get(turn.agent)
        self.judged.expect(job is None, f"{job} is parked in the middle of another tool, which is now in doubt, too")
        life.run(self._settle(life, turn.token), name="operator")

    async def _settle(self, life: ParticipantLife, token: str) -> None:
        await asyncio.sleep(self._seconds(300))
        while token in life.parked_steps():
            with suppress(SnapshotError):
                await life.settle(token, DidNotHappen())
                return
            await asyncio.sleep(self._seconds(300))

    async def book_and_wait(self, ctx: Context, work: Work, run: JobRun) -> None:
        async def inside(names: tuple[str, ...], lane: str, innermost: Callable[[], Awaitable[None]]) -> None:
            if not names:
                await innermost()
                return
            # Where records may be lost, a tool is not called again either. The model is told that its outcome is not known.
            run.in_doubt |= names[0] == "act" or (names[0] == "tool" and bool(cast("AgentHost", ctx.host).unheard))
            part = Part(lambda: inside(names[1:], lane, innermost))
            try:
                with current().lane(lane):
                    await current().step(part.run, f"{work.name} {lane}", name=names[0], timeout=None, **_HOW[names[0]])
            except ConnectionError:
                ended(lane)
                raise
            ended(lane)

        def ended(lane: str) -> None:
            """An adapter records with a step's result or error what was done inside it. A job fails only after it has booked."""
            run.knows = run.knows if lane == "insures" else Booking.ENDED
            run.insures |= lane != "books"

        async def insure() -> None:
            run.insures = True
            if second[-1] == "act":
                self._acting[ctx.self_id] = work.name
            await current().step(self.tool, "insure", work.name, idempotent=True)
            self._acting.pop(ctx.self_id, None)

        async def tools() -> None:
            books = partial(inside, first, "books", lambda: Cancels.book_and_wait(self, current(), work, run))
            if ctx.message_id[4] % 2:
                await books()
            else:
                await _side_by_side(books, partial(inside, second, "insures", insure))

        self._acting.pop(ctx.self_id, None)
        first, second = (_NESTINGS[each % len(_NESTINGS)] for each in ctx.message_id[2:4])
        if work.waits == "call" and first[-1] == "act":
            # Nothing makes a cancelled act's call again after a rollback, so the aide's undone question would stay in its ledger.
            first = (*first[:-1], "tool")
        await inside(("node",) if ctx.message_id[5] % 3 == 0 else (), "both", tools)


async def _side_by_side(*calls: Callable[[], Awaitable[None]]) -> None:
    """An error waits for the other calls. Parking ends them at once, as in a framework."""

    async def ended(call: Callable[[], Awaitable[None]]) -> ConnectionError | None:
        try:
            await call()
        except ConnectionError as error:
            return error
        return None

    for error in filter(None, await asyncio.gather(*map(ended, calls))):
        raise error
