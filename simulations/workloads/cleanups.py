"""Workload `cleanups`: the jobs of `cancels`, with a cleanup that lasts long enough to meet crashes and deploys.

A cleanup asks for an approval, and calls a banker, who asks for another and then refunds. It runs in the handler, in a
task, under a shield or inside a step. Some jobs call a supplier, who reserves goods and has a cleanup of its own.

In addition to the checks of `cancels` (invariant I47):
    * A cleanup's call is never cancelled, and its question keeps its id.
    * Every reservation is released exactly once.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, CallCancelled, Context, current, handler
from protocol.errors import SnapshotError
from simulations.oracles.delivery.cancels import Booking, JobRun
from simulations.workloads.cancels import Cancels, Line, Work
from simulations.world.prng import stream
from simulations.world.topologies import names_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

SHAPES: Final = ("plain", "task", "shield", "step")
_APPROVE: Final = "approve"


class Refund(msgspec.Struct, frozen=True):
    """Asks a banker to refund a job, or a supplier's reservation."""

    name: str


class Banker(Agent, kind="banker"):
    """Refunds after an approval."""

    def __init__(self, name: str, workload: Cleanups) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    async def on_refund(self, ctx: Context, refund: Refund) -> None:
        """Ask, and pay."""
        await ctx.ask(f"{_APPROVE} the payment for {refund.name}")
        await ctx.step(self._workload.refund, refund.name, idempotent=True)


class Supplier(Agent, kind="supplier"):
    """Holds a reservation until its caller is cancelled."""

    def __init__(self, name: str, workload: Cleanups) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    async def on_line(self, ctx: Context, line: Line) -> None:
        """Reserve, and ask a question that is never answered."""
        goods = f"goods of {line.name}"
        try:
            await ctx.step(self._workload.reserve, goods, idempotent=True)
            await ctx.ask(f"ship the {goods}?")
        finally:
            if ctx.cancelled:
                await self._workload.clean_up(ctx, goods)
                ctx.write_off()


class Cleanups(Cancels):
    """Adds a banker, a supplier and an approver to each participant."""

    messages: ClassVar[tuple[type, ...]] = (*Cancels.messages, Refund)
    kinds: ClassVar[tuple[type[Agent], ...]] = (*Cancels.kinds, Banker, Supplier)

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self._probes = cluster.probes
        self._reserved: set[str] = set()
        self._refunded: set[str] = set()
        self._started: set[str] = set()
        self._question_ids: dict[str, str] = {}

    def agents(self, participant: str) -> list[Agent]:
        return [*super().agents(participant), Banker(participant, self), Supplier(participant, self)]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.run(self._approve(process), name="approver")
        super().begin(process)

    async def book_and_wait(self, ctx: Context, work: Work, run: JobRun) -> None:
        if work.waits not in {"call", "both"}:
            await super().book_and_wait(ctx, work, run)
            return
        run.knows = Booking.BEGUN
        await ctx.step(self.tool, "book", work.name, idempotent=True)
        run.knows = Booking.ENDED
        if work.waits == "call":
            await self._order_goods(work.name)
        else:
            await ctx.step(self._order_goods, work.name, idempotent=True, timeout=None)

    async def _order_goods(self, name: str) -> None:
        await current().call(self._agent_for("supplier", name), Line(name), timeout=None)

    async def clean_up(self, ctx: Context, name: str) -> None:
        shape = stream(self.options.seed, f"shape of {name}").pick(SHAPES)
        if name in self._started:
            self._probes.hit(f"cleanup.replayed_{shape}")
        self._started.add(name)
        if shape == "task":
            await asyncio.create_task(self._request_refund(name))
        elif shape == "shield":
            await asyncio.shield(self._request_refund(name))
        elif shape == "step":
            await ctx.step(self._request_refund, name, idempotent=True, timeout=None)
        else:
            await self._request_refund(name)

    async def _request_refund(self, name: str) -> None:
        await current().ask(f"{_APPROVE} the refund of {name}")
        try:
            await current().call(self._agent_for("banker", name), Refund(name), timeout=None)
        except CallCancelled:
            self.oracle.expect(False, f"the refund of {name} was cancelled")  # noqa: FBT003 - a condition

    def _agent_for(self, kind: str, name: str) -> str:
        return f"{kind}/{stream(self.options.seed, f'{kind} of {name}').pick(names_of(self.options))}"

    async def reserve(self, name: str, token: str) -> None:
        """Record a reservation."""
        self.oracle.called(JobRun(name, late=False), "reserve", token)
        self._reserved.add(name)
        await asyncio.sleep(self._seconds(100))

    async def refund(self, name: str, token: str) -> None:
        """Record a refund."""
        self.oracle.called(JobRun(name, late=False), "refund", token)
        self._refunded.add(name)
        await asyncio.sleep(self._seconds(100))

    async def _approve(self, process: ParticipantProcess) -> None:
        assert process.driver is not None, "it is a member"
        while not process.driver.lifetime.ended.is_set():
            with suppress(SnapshotError):  # if a question is still open, the next poll retries
                for question in process.participant.questions():
                    text = str(question.question)
                    if not text.startswith(_APPROVE):
                        continue
                    first_id = self._question_ids.setdefault(text, question.token)
                    self.oracle.expect(first_id == question.token, f"{text!r} was withdrawn and asked again")
                    if self._random.chance(1, 3):
                        await process.participant.answer(question.token, True)  # noqa: FBT003 - the answer
            await asyncio.sleep(self._seconds(400))

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        super().check_liveness(cluster)
        if unreleased := sorted(self._reserved - self._refunded):
            raise Violation("I47", f"these reservations were never released: {unreleased}")
