"""A timeout does not expire in a replay around a call that has finished, however slow that replay is.

Each checkout pays by card within a time limit, and otherwise sends an invoice. The first run pays in time. In the
replay a rate limiter delays the payment until the limit has passed.
"""

import asyncio
import contextlib
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cleancut import Agent, Backoff, Context, DidNotHappen, NotDone, Retry, WorkflowContext, handler, workflow
from cleancut.testing import Cluster
from tests.support.waiting import until

LIMIT = 1.0
"""Long enough for the first run on a busy machine."""
world = SimpleNamespace()


@pytest.fixture(autouse=True)
def _fresh_world(monkeypatch):
    # The limiter outlasts the time for which a replay waits for anything else.
    monkeypatch.setattr("participant.agents.replay.stuck.REPLAY_TIMEOUT_SECONDS", 0.05)
    vars(world).update(bills=[], results=[], is_restarted=False, is_paused=False, has_outage=False)
    vars(world).update(limiter=by_lock, payment=by_step, limit=with_timeout, reserves=True)


@dataclass
class Go:
    pass


async def bill(how: str) -> str:
    world.bills.append(how)
    return how


async def reserve(token: str) -> None:
    pass


async def ship(token: str) -> None:
    if world.has_outage and not world.is_restarted:
        raise ConnectionError("the warehouse is down")


async def by_sleep() -> None:
    await asyncio.sleep(LIMIT + 0.3)


async def by_lock() -> None:
    """To the replay, a turn that waits for a lock has nothing to do."""
    slots = asyncio.Semaphore(0)
    asyncio.get_running_loop().call_later(LIMIT + 0.3, slots.release)
    await slots.acquire()


async def by_thread() -> None:
    await asyncio.to_thread(threading.Event().wait, LIMIT + 0.3)


async def for_ever() -> None:
    await asyncio.Event().wait()


async def by_step(ctx: Context) -> str:
    return await ctx.step(bill, "card", name="card")


async def by_idempotent_step(ctx: Context) -> str:
    return await ctx.step(bill, "card", name="card", idempotent=True)


async def by_call(ctx: Context) -> str:
    return await ctx.call("till/1", Go())


async def by_step_and_pause(ctx: Context) -> str:
    paid = await by_step(ctx)
    await asyncio.sleep(0.1)
    return paid


async def with_timeout(work) -> str:
    async with asyncio.timeout(LIMIT):
        return await work


async def with_wait_for(work) -> str:
    return await asyncio.wait_for(work, LIMIT)


async def pay_by_card(ctx: Context) -> str:
    if world.is_restarted:
        await world.limiter()
    return await world.payment(ctx)


async def pause_for_the_crash() -> None:
    if not world.is_restarted:
        world.is_paused = True
        await for_ever()


async def checkout(ctx: Context) -> None:
    if ctx.attempt > 1:
        await pause_for_the_crash()
    if world.reserves:
        await ctx.step(reserve, idempotent=True)
    try:
        paid = await world.limit(pay_by_card(ctx))
    except TimeoutError:
        paid = await ctx.step(bill, "invoice", name="invoice")
    await ctx.step(ship, idempotent=True)
    await pause_for_the_crash()
    world.results.append(paid)


class Shop(Agent, kind="shop"):
    failure = Retry(attempts=5, backoff=Backoff(first=0, maximum=0))

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        await checkout(ctx)


class Till(Agent, kind="till"):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> str:
        return await ctx.step(bill, "card")


@workflow(failure=Shop.failure)
async def order(ctx: WorkflowContext) -> None:
    await checkout(ctx)


@contextlib.asynccontextmanager
async def restarted_checkout(folder, form="agent"):
    async with Cluster(hosts=[Shop, Till, order], local=str(folder), durability="turn") as cluster:
        await (cluster.send("shop/ann", Go()) if form == "agent" else cluster.client.start(order, "7"))
        await until(lambda: world.is_paused)
        await cluster.crash("p1")
        world.is_restarted = True
        await cluster.resume()

        async def has_ended_or_stopped():
            return world.results or await cluster.client.blocked_turns()

        await until(has_ended_or_stopped)
        yield cluster


VARIANTS = {
    "behind a lock": {},
    "behind a sleep": {"limiter": by_sleep},
    "behind a thread": {"limiter": by_thread},
    "in wait_for": {"limit": with_wait_for},
    "as the first call": {"reserves": False},
    "by an idempotent step": {"payment": by_idempotent_step},
    "by a call": {"payment": by_call},
    "with more work in the block": {"payment": by_step_and_pause},
}


@pytest.mark.thorough(but=[f"{variant}-{case}" for variant in VARIANTS for case in ("agent-True", "workflow-True")])
@pytest.mark.parametrize("has_outage", [False, True])
@pytest.mark.parametrize("form", ["agent", "workflow"])
@pytest.mark.parametrize("variant", VARIANTS)
async def test_the_customer_is_billed_once(tmp_path, variant, form, has_outage):
    vars(world).update(VARIANTS[variant], has_outage=has_outage)
    async with restarted_checkout(tmp_path, form):
        assert (world.results, world.bills) == (["card"], ["card"])


@pytest.mark.parametrize("has_outage", [False, True], ids=["first attempt", "retry"])
async def test_a_replay_that_never_reaches_the_payment_stops_before_its_fallback(tmp_path, monkeypatch, has_outage):
    monkeypatch.setattr("participant.agents.replay.timeouts.REPLAY_OVERDUE_SECONDS", 0.1)
    vars(world).update(limiter=for_ever, has_outage=has_outage)
    async with restarted_checkout(tmp_path) as cluster:
        if has_outage:
            # The step that the failed attempt has left in doubt is named first.
            (parked,) = cluster.participants["p1"].parked
            await cluster.participants["p1"].settle(parked.token, DidNotHappen())
            await until(lambda: [turn for turn in cluster.participants["p1"].parked if turn.token != parked.token])
        (blocked,) = await cluster.client.blocked_turns()
        assert "card" in blocked.reason
        assert world.bills == ["card"]


async def test_a_timeout_still_ends_work_that_hangs_behind_the_finished_step(tmp_path):
    async def hangs_after_restart(ctx: Context) -> str:
        await by_step(ctx)
        if world.is_restarted:
            with contextlib.suppress(asyncio.CancelledError):
                await for_ever()
            return "timed out"
        return "card"

    world.payment = hangs_after_restart
    async with restarted_checkout(tmp_path):
        assert world.results == ["timed out"]


async def test_another_timeout_with_the_same_number_is_not_held(tmp_path):
    async def probes_first(work) -> str:
        if world.is_restarted:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(for_ever(), 0.01)
        return await with_timeout(work)

    vars(world).update(limit=probes_first, limiter=lambda: asyncio.sleep(0))
    async with restarted_checkout(tmp_path):
        assert world.results == ["card"]


@pytest.mark.parametrize("payment", [by_step, by_call])
async def test_a_faster_retry_does_not_start_the_payment_that_the_timeout_has_prevented(payment):
    """The first attempt times out before the card, and its invoice fails twice. Later attempts are not delayed."""
    refusals = [NotDone("no mail server")] * 2

    async def send_invoice() -> None:
        if refusals:
            raise refusals.pop()
        await bill("invoice")

    @workflow(failure=Shop.failure)
    async def sale(ctx: WorkflowContext) -> None:
        try:
            async with asyncio.timeout(LIMIT):
                if ctx.attempt == 1:
                    await for_ever()
                await payment(ctx)
        except TimeoutError:
            await ctx.step(send_invoice)

    async with Cluster(hosts=[sale, Till]) as cluster:
        await (await cluster.client.start(sale, "7")).result()
        await cluster.idle()
    assert world.bills == ["invoice"]
