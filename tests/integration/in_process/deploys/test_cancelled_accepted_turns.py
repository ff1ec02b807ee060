"""A turn is cancelled while an edit has parked it before its side effects. Its cleanup must still undo them all."""

import asyncio

import pytest

from cleancut import Agent, Context, Participant, Say, TakeRecorded, handler
from tests.support.waiting import until

DONE = []
RUNS = []


async def act(what: str) -> None:
    DONE.append(what)


async def original(ctx):
    await ctx.step(act, "fee", name="fee")


async def renamed(ctx):
    await ctx.step(act, "fee", name="booking_fee")


async def reworded(ctx):
    await ctx.step(act, "booking fee", name="fee")


async def replaced(ctx):
    await ctx.step(act, "booking fee", name="booking_fee")


def desk(take_fee):
    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            RUNS.append(ctx.attempt)
            taken = []
            try:
                await take_fee(ctx)
                taken.append("fee")
                await ctx.step(act, "seat", name="book")
                taken.append("seat")
                await ctx.ask("Confirm the trip?")
            except asyncio.CancelledError:
                if ctx.cancelled:
                    for what in taken:
                        await ctx.step(act, f"return {what}", name="give_back")
                    ctx.write_off()
                raise

    return Desk("a")


@pytest.mark.parametrize("edit", [renamed, reworded, replaced])
async def test_the_cleanup_waits_until_the_edited_step_is_settled(tmp_path, edit):
    DONE.clear()
    async with Participant(desk(original), folder=tmp_path) as team:
        await team.ingest("desk/a", Say("book"), token="trip")
        await until(team.questions)
    async with Participant(desk(edit), folder=tmp_path) as team:
        await team.client.accept_code(await until(lambda: team.client.blocked_turns(cause="held")))
        await until(lambda: team.parked)
        runs = len(RUNS)
        await team.cancel("desk/a", "trip")
        await until(lambda: len(RUNS) > runs)
        (parked,) = await until(lambda: team.parked)
        await team.settle(parked.token, TakeRecorded())
        await team.client.task("trip").wait()
    assert DONE == ["fee", "seat", "return fee", "return seat"]
