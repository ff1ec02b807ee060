"""A turn pays and then makes a mistake. Its error names the remedy, after which it ends without paying again."""

import asyncio
import enum
from functools import partial
from typing import Any

import pytest

from cleancut import DidNotHappen, Limit, Rejected, Say, limited
from tests.support.redeployed import BOOK, pay, redeployed

CLERK = "clerk/main"


class Code:
    is_fixed = False


class Color(enum.StrEnum):
    RED = "red"


async def count_in_step(ctx, agent):
    def count() -> int:
        if not Code.is_fixed:
            agent.count += 1
        return 1

    agent.count = await ctx.step(count)


async def set_attribute(ctx, agent):
    setattr(agent, "_seen" if Code.is_fixed else "seen", 1)


async def forget_await(ctx, agent):
    step = ctx.step(int)
    if Code.is_fixed:
        await step


async def use_as_condition(ctx, agent):
    step = ctx.step(bool, 1)
    if await step if Code.is_fixed else step:
        await ctx.step(int)


async def send_and_reject(ctx, agent):
    ctx.send("bank/main", Say("release"))
    if not Code.is_fixed:
        raise Rejected("no seat")


async def pass_a_number_as_policy(ctx, agent):
    await ctx.step(int, retry=None if Code.is_fixed else 3)


async def return_an_enum(ctx, agent):
    def color() -> Any:
        return Color.RED.value if Code.is_fixed else Color.RED

    await ctx.step(color)


@limited(Limit("lookups", rate="100/s"))
async def look_up() -> None:
    pass


async def bypass_a_limit(ctx, agent):
    await (ctx.step(look_up) if Code.is_fixed else look_up())


async def commit_beside_a_task(ctx, agent):
    async def other():
        await ctx.step(int)
        paid.set()
        await asyncio.sleep(0.05)

    paid = asyncio.Event()
    task = asyncio.create_task(other())
    await (task if Code.is_fixed else paid.wait())
    await ctx.commit()
    await task


MISTAKES = {
    "change-in-step": (count_in_step, "Return the value from the step"),
    "undeclared-attribute": (set_attribute, "start its name with _"),
    "dropped-step": (forget_await, "Add `await`"),
    "missing-await": (use_as_condition, "Await it before"),
    "standing-side-effect": (send_and_reject, "ctx.commit()"),
    "misused-api": (pass_a_number_as_policy, "write retry=Retry(attempts=3)"),
    "untyped-enum": (return_an_enum, "return its .value"),
    "bypassed-limit": (bypass_a_limit, "Run it with ctx.step"),
    "commit-beside-task": (commit_beside_a_task, "Commit after the other tasks have finished"),
}


async def order(mistake, ctx, agent):
    agent.status = "paying"
    if not ctx.committed:
        await ctx.step(pay, "acme")
        await mistake(ctx, agent)
    return "done"


@pytest.mark.parametrize(("mistake", "remedy"), MISTAKES.values(), ids=MISTAKES)
async def test_the_named_remedy_lets_the_blocked_turn_finish(tmp_path, monkeypatch, mistake, remedy):
    async with redeployed(tmp_path, partial(order, mistake)) as turn:
        cluster = turn.cluster
        for question in cluster.questions():  # some mistakes are found when the turn ends
            await cluster.answer(question.token, True)
        await cluster.advance(10)
        (reason,) = {
            *cluster.stopped.values(),
            *(each.reason for each in turn.participant.parked or turn.participant.retrying),
        }
        assert remedy in reason

        monkeypatch.setattr(Code, "is_fixed", True)
        await turn.deploy(partial(order, mistake))
        if cluster.stopped:
            await cluster.resume_agent(CLERK)
        elif turn.participant.parked:  # the step has raised halfway
            await turn.settle(DidNotHappen())
        await cluster.advance(120)
        assert await turn.result() == "done"
    assert BOOK == ["acme"]
