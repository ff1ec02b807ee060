"""What lists and statuses say about workflows, in memory and after they have left it."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from cleancut import Backoff, Retry, WorkflowContext, workflow
from cleancut.testing import Cluster

NOW = datetime(2030, 1, 1, tzinfo=UTC)
DAY_MS = 86_400_000


@dataclass
class Approval:
    pass


@workflow(failure=Retry(backoff=Backoff(first=9_000, maximum=9_000)))
async def order(ctx: WorkflowContext) -> None:
    if ctx.name in {"receives", "paused", "cancelled"}:
        await ctx.receive(Approval, timeout="1d")
        await ctx.sleep("1d")
    elif ctx.name == "asks":
        await ctx.ask("May it ship?")
    elif ctx.name == "sleeps":
        await ctx.sleep("1d")
    elif ctx.name == "fails":
        ctx.set_status("shipping")
        raise ConnectionError("no carrier")


@pytest.mark.parametrize("is_evicted", [False, True], ids=["in memory", "evicted"])
async def test_states_and_waits_are_true(is_evicted):
    async def listed(state):
        return sorted([run.name async for run in cluster.client.workflows(order, state=state)])

    async with Cluster(hosts=[order], now=NOW, idle_after=60) as cluster:
        names = ("receives", "asks", "sleeps", "fails", "paused", "cancelled", "done")
        runs = {name: await cluster.client.start(order, name, labels={"tenant": "north"}) for name in names}
        await cluster.idle()
        await runs["paused"].pause()
        await runs["cancelled"].cancel()
        if is_evicted:
            await cluster.advance("5m")
            await cluster.epoch()
            await cluster.advance("5m")
            assert cluster.participants["p1"]._running().roster.get("order/receives") is None

        assert await listed("open") == ["asks", "fails", "paused", "receives", "sleeps"]
        assert await listed("waiting") == ["asks", "receives"]
        assert await listed("running") == ["fails", "sleeps"]
        tomorrow = pytest.approx(NOW.timestamp() * 1000 + DAY_MS, abs=60_000)
        for name, state, kind in (("receives", "waiting", "message"), ("sleeps", "running", "sleep")):
            status = await runs[name].status()
            assert status.state == state
            assert status.labels == {"tenant": "north"}
            assert [(wait.kind, wait.until_ms) for wait in status.waits] == [(kind, tomorrow)]
        (retry,) = (await runs["fails"].status()).waits
        assert retry.kind == "retry"
        assert "no carrier" in retry.what

        await cluster.send("order/receives", Approval())
        await cluster.idle()
        assert await listed("waiting") == ["asks"]


async def book() -> None:
    raise ConnectionError("no airline")


@workflow
async def trip(ctx: WorkflowContext) -> None:
    async with asyncio.timeout(86_400):
        try:
            await ctx.step(book, idempotent=True, retry=Retry(attempts=2, backoff=Backoff(first=30, maximum=30)))
        except ConnectionError:
            await ctx.receive(Approval)


async def test_waits_show_the_retry_of_a_step_and_an_enclosing_timeout():
    start_ms = NOW.timestamp() * 1000
    async with Cluster(hosts=[trip], now=NOW) as cluster:
        run = await cluster.client.start(trip, "1")
        await cluster.idle()
        (wait,) = (await run.status()).waits
        assert wait.kind == "step"
        assert wait.what == "book: attempt 1 raised ConnectionError: no airline"
        assert start_ms < wait.until_ms < start_ms + 60_000

        await cluster.advance(40)
        (wait,) = (await run.status()).waits
        assert wait.kind == "message"
        assert wait.until_ms == pytest.approx(start_ms + DAY_MS, abs=60_000)
