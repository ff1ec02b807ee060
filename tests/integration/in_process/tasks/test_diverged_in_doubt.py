"""A payment is in doubt, and a deploy changes its price. Operators see what the bank got, and each remedy works."""

import asyncio
from types import SimpleNamespace

import pytest

from cleancut import Agent, Backoff, Context, DidNotHappen, Participant, Retry, Say, handler, value
from cleancut.testing import Cluster
from tests.support.waiting import until

world = SimpleNamespace(price=0, hangs=False, requests=[])


async def charge(cents: int, *, token: str) -> int:
    world.requests.append(cents)
    if cents == 500:
        if world.hangs:
            await asyncio.Future()
        raise TimeoutError
    return cents


class Permit(Agent, kind="permit"):
    failure = Retry(attempts=1000, backoff=Backoff(first=0.01))
    paid = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, _: Say) -> int:
        self.paid += await ctx.step(charge, world.price, idempotent=True)
        return self.paid


def buy(desk):
    return desk.call("permit/ann", Say("buy"), token="purchase", timeout=60)


@pytest.fixture(params=["timeout", "crash"])
async def desk(request, folder):
    """The participant after the deploy, with the parked turn."""
    world.price = 500
    world.hangs = request.param == "crash"
    world.requests = []
    async with Participant(hosts=[Permit], folder=folder) as before:
        purchase = asyncio.create_task(buy(before))
        await until(lambda: len(world.requests) >= (1 if world.hangs else 2))
        purchase.cancel()
        if world.hangs:
            await before.abort()
    world.hangs = False
    world.price = 550
    async with Participant(hosts=[Permit], folder=folder) as after:
        if request.param == "crash":  # a failed attempt binds only edited code, but an interrupted one always does
            await after.client.accept_code(await until(lambda: after.client.blocked_turns(cause="held")))
        await until(lambda: after.parked)
        yield after


async def shown_arguments(cleancut):
    task = await cleancut("task", "show", "purchase", "--json")
    return [step["arguments"] for turn in task["turns"] for step in turn["steps"] if step["name"] == "charge"]


async def test_the_error_and_the_task_show_the_call_that_was_made(desk, cleancut):
    (parked,) = desk.parked
    assert "may or may not have happened with (500" in parked.reason
    assert "--take-recorded" not in parked.reason
    assert await shown_arguments(cleancut) == ["(500,)"]


async def test_a_cancelled_task_shows_the_call_that_was_made(desk, cleancut):
    await desk.client.cancel("permit/ann")
    await until(lambda: desk.stopped)
    assert set(await shown_arguments(cleancut)) == {"(500,)"}
    assert 550 not in world.requests


async def test_if_it_did_not_happen_the_new_price_is_charged(desk, cleancut):
    await cleancut("steps", "settle", desk.parked[0].token, "--did-not-happen")
    assert await buy(desk) == 550
    assert world.requests.count(550) == 1
    assert await shown_arguments(cleancut) == ["(550,)"]


async def test_if_it_happened_the_old_price_can_be_booked(desk, cleancut):
    token = desk.parked[0].token
    await cleancut("steps", "settle", token, "--result", "500")
    await until(lambda: desk.parked and "--take-recorded" in desk.parked[0].reason)
    await cleancut("steps", "settle", token, "--take-recorded")
    assert await buy(desk) == 500
    assert 550 not in world.requests
    assert await shown_arguments(cleancut) == ["(500,)"]


async def test_a_decision_at_another_participant_frees_the_turn():
    """They share the ledger, as with Redis."""
    world.price = 500
    cluster = Cluster(Permit("ann"), Permit("bob"))
    cluster.effects.shared = True
    async with cluster:
        await cluster.send("permit/ann", Say("buy"))
        await cluster.advance(1)
        world.price = 550
        await cluster.advance(60)
        (parked,) = cluster.participant_of("permit/ann").parked
        await cluster.participant_of("permit/bob").settle(parked.token, DidNotHappen())
        await cluster.advance(3)
        assert cluster["permit/ann"].paid == 550
