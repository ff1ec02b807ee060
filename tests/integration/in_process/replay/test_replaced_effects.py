"""A payment is not repeated when an edit or a retry moves it between a step and another agent.

A script would hold these edits first. These rules remain for an adopted turn, accepted code and the inside of a step.
"""

import asyncio

import pytest

from cleancut import DidNotHappen, Say, TakeRecorded
from cleancut.sinks import MemorySink
from tests.support.old_turns import without_scripts
from tests.support.redeployed import BOOK, Payment, pay, redeployed


@pytest.fixture(autouse=True)
def _tolerant_rules():
    with without_scripts():
        yield


async def by_step(ctx, agent):
    return await ctx.step(pay, "ann")


async def by_call(ctx, agent):
    return await ctx.call("bank/main", Payment("ann"))


async def by_other_call(ctx, agent):
    return await ctx.call("bank/main", Say("pay ann"))


async def by_nested_step(ctx, agent):
    return await ctx.step(lambda: by_step(ctx, agent), idempotent=True)


async def by_nested_call(ctx, agent):
    return await ctx.step(lambda: by_call(ctx, agent), idempotent=True)


async def by_send(ctx, agent):
    ctx.send("bank/main", Payment("ann"))


async def by_committed_send(ctx, agent):
    await by_send(ctx, agent)
    await ctx.commit()


BOTH_WAYS = [(by_step, by_call), (by_call, by_step)]


def why_stopped(turn):
    reasons = [stop.reason for stop in (*turn.participant.parked, *turn.participant.dead_letters)]
    (reason,) = (*reasons, *turn.cluster.stopped.values())
    return reason


async def deploy_and_resume(turn, body):
    """A real deploy would resume a stopped agent by itself. This one does not change the code of its class."""
    await turn.deploy(body)
    for agent in turn.cluster.stopped:
        await turn.cluster.resume_agent(agent)
    await turn.cluster.retry_dead_letters()
    await turn.cluster.idle()


@pytest.mark.thorough(
    but=["by_step-by_call-turn", "by_call-by_step-epoch", "by_call-by_nested_step-turn", "by_step-by_nested_call-epoch"]
)
@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize(
    ("old", "new"),
    [*BOTH_WAYS, (by_call, by_other_call), (by_call, by_nested_step), (by_step, by_nested_call)],
)
async def test_an_edit_stops_the_turn_until_it_is_patched(tmp_path, old, new, durability):
    async def patched(ctx, agent):
        agent.status = await (new if ctx.patched("delegate") else old)(ctx, agent)

    async with redeployed(tmp_path, old, new, durability=durability) as turn:
        assert BOOK == ["ann"]
        assert "ctx.patched" in why_stopped(turn)
        await deploy_and_resume(turn, patched)
        await turn.result()
        assert turn.cluster["clerk/main"].status == "receipt ann"
    assert BOOK == ["ann"]


@pytest.mark.parametrize(("first", "second"), BOTH_WAYS)
async def test_a_retry_on_another_branch_stops_before_it_pays(tmp_path, first, second):
    async def body(ctx, agent):
        if ctx.attempt == 1:
            await first(ctx, agent)
            raise ConnectionError
        await second(ctx, agent)

    async with redeployed(tmp_path, body) as turn:
        await turn.cluster.advance(60)
        assert "in a step" in why_stopped(turn)
    assert BOOK == ["ann"]


async def test_only_did_not_happen_lets_the_call_run(tmp_path):
    async with redeployed(tmp_path, by_step, by_call) as turn:
        await turn.settle(TakeRecorded())
        assert "cannot take its result" in why_stopped(turn)
        assert BOOK == ["ann"]
        await turn.settle(DidNotHappen())
        await turn.deploy(by_call)
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann", "ann"]


@pytest.mark.parametrize(("old", "added"), BOTH_WAYS)
async def test_a_new_side_effect_waits_for_the_task_that_replays_the_old_one(tmp_path, old, added):
    async def before(ctx, agent):
        await asyncio.gather(asyncio.sleep(0), old(ctx, agent))

    async def after(ctx, agent):
        await asyncio.gather(added(ctx, agent), old(ctx, agent))

    async with redeployed(tmp_path, before, after) as turn:
        await turn.result()
    assert BOOK == ["ann", "ann"]


@pytest.mark.thorough(but=["by_step-by_send-turn", "by_step-by_committed_send-epoch", "by_call-by_committed_send-turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize("new", [by_send, by_committed_send])
@pytest.mark.parametrize("old", [by_step, by_call])
async def test_a_message_does_not_leave_in_place_of_a_payment(tmp_path, old, new, durability):
    async with redeployed(tmp_path, old, new, durability=durability) as turn:
        if new is by_send:
            await turn.cluster.answer(turn.cluster.questions()[0].token, True)
        await turn.cluster.advance(10)
        assert "wants to send" in why_stopped(turn)
        await deploy_and_resume(turn, old)
        assert await turn.result() == "receipt ann"
    assert BOOK == ["ann"]


async def test_a_message_leaves_once_the_removed_step_is_settled(tmp_path):
    async with redeployed(tmp_path, by_step, by_committed_send) as turn:
        await turn.settle(DidNotHappen())
        await turn.result()
    assert BOOK == ["ann", "ann"]


@pytest.mark.parametrize("old", [by_step, by_call])
async def test_an_output_does_not_leave_in_place_of_a_payment(tmp_path, old):
    async def by_output(ctx, agent):
        ctx.emit("payments", "ann")
        await ctx.commit()

    async with redeployed(tmp_path, old, by_output, sinks=[MemorySink("payments")]) as turn:
        await turn.cluster.epoch()
        await turn.cluster.idle()
        assert turn.cluster.sinks["payments"].values == []
        assert "wants to send" in why_stopped(turn)
