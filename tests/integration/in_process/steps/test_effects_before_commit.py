"""A handler that restarts after a commit does not repeat the side effects before it."""

import asyncio
import time
from functools import partial

import pytest

from cleancut import Refused, Say, once
from participant.agents.replay.before_commit import EFFECTS_MAX
from tests.support.redeployed import BOOK, Payment, pay, redeployed


async def checkout(ctx):
    return await ctx.step(pay, "ann")


async def think():
    return "an idea"


SPELLINGS = {
    "step": checkout,
    "closure with the time": lambda ctx: ctx.step(partial(pay, "ann", time.time())),
    "once": lambda ctx: once(pay)("ann"),
    "call": lambda ctx: ctx.call("bank/main", Payment("ann")),
    "task": lambda ctx: asyncio.create_task(checkout(ctx)),
    "nested": lambda ctx: ctx.step(partial(checkout, ctx), idempotent=True),
}


@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize("how", SPELLINGS)
async def test_a_repeated_payment_gets_its_receipt_and_the_question_stays(tmp_path, how, durability):
    async def body(ctx, agent):
        receipt = await SPELLINGS[how](ctx)
        agent.status = "paid"
        await ctx.commit()
        return receipt

    async with redeployed(tmp_path, body, durability=durability) as turn:
        (question,) = turn.cluster.questions()
        await turn.deploy(body)
        await turn.cluster.epoch()
        await turn.deploy(body)
        assert [asked.token for asked in turn.cluster.questions()] == [question.token]
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


@pytest.mark.parametrize(
    "following",
    [
        lambda ctx: ctx.sleep("1m"),
        lambda ctx: ctx.call("bank/main", Say("hello")),
        lambda ctx: ctx.step(pay, "cy"),
    ],
)
async def test_payments_before_several_commits_are_recognized_whatever_came_next(tmp_path, following):
    async def body(ctx, agent):
        await ctx.step(think, repeatable=True)
        for supplier in ("ann", "bob"):
            await ctx.step(pay, supplier)
            await ctx.commit()
        await following(ctx)

    async with redeployed(tmp_path, body, body, body) as turn:
        await turn.cluster.advance("2m")
        await turn.result()
    assert len(BOOK) == len(set(BOOK))


async def test_an_approval_that_is_asked_again_does_not_pay_again(tmp_path):
    async def body(ctx, agent):
        await ctx.ask("Pay?")
        await ctx.step(pay, "ann")
        await ctx.commit()

    async with redeployed(tmp_path, body) as turn:
        await turn.cluster.answer(turn.cluster.questions()[0].token, True)
        for _ in range(2):
            await turn.deploy(body)
            await turn.cluster.epoch()
        await turn.result()
    assert BOOK == ["ann"]


@pytest.mark.parametrize("how", ["step", "call"])
async def test_a_lookup_before_a_commit_does_not_repeat_the_payment_after_it(tmp_path, how):
    async def body(ctx, agent):
        await ctx.step(think, idempotent=True)
        await ctx.commit()
        return await SPELLINGS[how](ctx)

    async with redeployed(tmp_path, body, body, body) as turn:
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


async def counts_and_calls(ctx, agent):
    agent.count += 1
    await ctx.commit()
    await ctx.call("bank/main", Payment("ann"))


async def counts(ctx, agent):
    await ctx.step(pay, "ann")
    agent.count += 1
    await ctx.commit()


async def sends(ctx, agent):
    await ctx.step(pay, "ann")
    ctx.send("bank/main", Payment("bob"))
    await ctx.commit()


async def shows_progress(ctx, agent):
    agent.status = "paying"
    await ctx.commit()
    await ctx.step(pay, "ann")
    agent.status = "paid"
    await ctx.commit()


async def pays_many(ctx, agent):
    for number in range(EFFECTS_MAX + 1):
        await ctx.step(pay, number)
    await ctx.commit()


async def catches_errors(ctx, agent):
    for number in range(EFFECTS_MAX + 1):
        await asyncio.gather(ctx.step(pay, number), return_exceptions=True)
    await ctx.commit()


async def pays_many_at_once(ctx, agent):
    await asyncio.gather(*(ctx.step(pay, number) for number in range(2 * EFFECTS_MAX)))
    await ctx.commit()


@pytest.mark.thorough(but=["counts", "shows_progress", "pays_many_at_once"])
@pytest.mark.parametrize(
    "body", [counts, counts_and_calls, sends, shows_progress, pays_many, catches_errors, pays_many_at_once]
)
async def test_a_repetition_that_cannot_be_replayed_fails_with_the_remedy(tmp_path, body):
    async with redeployed(tmp_path, body, body) as turn:
        assert "if not ctx.committed" in await turn.failure()
    assert len(BOOK) == len(set(BOOK))


def loop(step):
    async def body(ctx, agent):
        while agent.count < 3:
            if agent.count == 1:
                await ctx.ask("Continue?")
            await step(ctx, agent.count)
            agent.count = ctx.committed + 1  # only now, so that it does not excuse the step
            await ctx.commit()

    return body


@pytest.mark.parametrize(
    "step",
    [
        lambda ctx, number: ctx.step(pay, "ann", number),
        lambda ctx, number: ctx.step(pay, "ann", key=f"round {number}"),
        lambda ctx, number: ctx.committed < 9 and ctx.step(pay, "ann"),
    ],
)
async def test_a_loop_continues_with_its_next_step(tmp_path, step):
    body = loop(step)
    async with redeployed(tmp_path, body, body) as turn:
        await turn.result()
    assert BOOK == ["ann"] * 3


async def test_a_turn_stops_if_records_cannot_distinguish_a_loop_from_a_repetition(tmp_path):
    async def body(ctx, agent):
        await ctx.step(pay, "ann")
        await ctx.commit()
        raise ConnectionError

    async with redeployed(tmp_path, body) as turn:
        assert "if not ctx.committed" in await turn.failure()
    assert BOOK == ["ann"]


async def test_recognized_loop_continues_after_a_restart_during_its_sleep(tmp_path):
    async def body(ctx, agent):
        while ctx.committed < 4:
            await ctx.step(pay, "ann")
            agent.count += 1
            await ctx.commit()
            if agent.count == 2:
                await ctx.sleep("1m")

    async with redeployed(tmp_path, body, body) as turn:
        await turn.result()
    assert BOOK == ["ann"] * 4


@pytest.mark.parametrize("in_snapshot", [False, True])
async def test_a_question_that_is_asked_again_is_listed_before_the_one_that_it_blocks(tmp_path, in_snapshot):
    """A turn asks, pays and commits. Its restart asks the first question again, while a later one is still open.

    People answer in the listed order, so the question that can be answered now must come first.
    """

    async def body(ctx, agent):
        await ctx.ask("Pay?")
        await ctx.step(pay, "ann")
        await ctx.commit()

    async with redeployed(tmp_path, body) as turn:
        cluster = turn.cluster
        await cluster.answer(cluster.questions()[0].token, True)
        await cluster.advance(1)
        if in_snapshot:
            await cluster.epoch()
        await turn.deploy(body)
        first, blocked = cluster.questions()
        assert [first.question, blocked.question] == ["Pay?", "Done?"]
        assert [asked.token for asked in await cluster.client.questions()] == [first.token, blocked.token]
        with pytest.raises(Refused, match=f"Answer question {first.token} first"):
            await turn.participant.answer(blocked.token, True)
        for question in (first, blocked):
            await turn.participant.answer(question.token, True)
        await turn.result()
    assert BOOK == ["ann"]
