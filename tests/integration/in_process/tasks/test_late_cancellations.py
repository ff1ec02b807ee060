"""The status of a cancelled task says how its workflow has ended, and which side effects stand."""

import asyncio

import pytest

from cleancut import WorkflowContext, workflow
from cleancut.testing import Cluster


@pytest.mark.parametrize(
    ("waits_afterwards", "state", "effects"), [(False, "done", {}), (True, "cancelled", {"pay": 1})]
)
async def test_a_cancellation_during_a_payment(tmp_path, waits_afterwards, state, effects):
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def look_up() -> int:
        return 70

    async def pay(cents: int) -> None:
        has_begun.set()
        await may_end.wait()

    @workflow
    async def order(ctx: WorkflowContext) -> None:
        await ctx.step(pay, await ctx.step(look_up, repeatable=True))
        if waits_afterwards:
            await ctx.sleep(60)

    async with Cluster(hosts=[order], local=tmp_path, durability="turn") as cluster:
        run = await cluster.client.start(order, "7")
        await has_begun.wait()
        task = cluster.task("order/7")
        await task.cancel()
        may_end.set()
        status = await task.wait()
        assert (status.state, status.effect_counts) == (state, effects)
        assert (await run.status()).state == state
