"""An operator ends a blocked turn without its cleanup."""

import asyncio

import pytest

from cleancut import Agent, Context, Refused, Rejected, Say, Stop, handler, value
from tests.support.edited_shop import DONE, edited_shop, mail, pay, project, purchase, reserve
from tests.support.waiting import until


async def original(ctx):
    await ctx.step(reserve, "desk")
    try:
        await ctx.ask("Pay?")
    except BaseException:
        await ctx.step(mail, "cleanup")
        raise
    return "original"


async def edited(ctx):
    ctx.now()
    return await original(ctx)


def effects_in(turn):
    return [(effect.name, effect.finished) for effect in turn.effects]


class Till(Agent, kind="till"):
    failure = Stop()
    total = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> int:
        self.total += 1
        if say.text == "fail":
            await ctx.step(pay, "desk")
            raise ValueError("no receipt")
        return self.total


class Unstartable(Agent, kind="unstartable"):
    failure = Stop()

    async def on_start(self, ctx: Context) -> None:
        raise ValueError("no licence")

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        pass


@pytest.mark.parametrize("agent", ["purchase/1", "buyer/1"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_held_turn_ends_for_good_without_its_cleanup(tmp_path, agent, durability):
    async with edited_shop(tmp_path, original, durability=durability) as shop:
        await shop.start(agent)
        (question,) = shop.cluster.questions()
        await shop.deploy(edited)

        decision = await shop.team.end_turns(await shop.blocked(), why="ordered by phone")
        assert decision.durable
        assert [effects_in(turn) for turn in decision.turns] == [[("reserve", True)]]
        await shop.cluster.idle()
        await shop.restart(original)

        with pytest.raises(Rejected, match=r"without its cleanup \(ordered by phone\). It had finished reserve"):
            await shop.result(agent)
        assert await shop.blocked() == []
        assert shop.cluster.questions() == ()
        with pytest.raises(Refused):
            await shop.team.answer(question.token, True)
        assert (await shop.team.task(agent).status()).finished
        assert DONE == ["reserve desk"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_the_next_message_sees_the_old_state_and_has_side_effects_of_its_own(tmp_path, restarts):
    async with edited_shop(tmp_path, original) as shop:
        await shop.start("buyer/1")
        await shop.team.ingest("buyer/1", Say("count"), token="count", call=True)
        await shop.deploy(edited)
        await shop.team.end_turns(await shop.blocked())
        if restarts:
            await shop.restart()

        assert await shop.team.call("buyer/1", Say("count"), token="count") == "0"
        await shop.team.ingest("buyer/1", Say("buy"))
        await shop.cluster.idle()
        assert DONE == ["reserve desk", "reserve desk"]


async def test_a_parent_gets_the_rejection_and_the_name_does_not_run_again(tmp_path):
    async with edited_shop(tmp_path, original) as shop:
        parent = await shop.team.start(project, "1")
        await shop.cluster.idle()
        await shop.deploy(edited)
        await shop.team.end_turns(await shop.blocked())

        with pytest.raises(Rejected, match="an operator has ended the turn of purchase/child"):
            await parent.result(5)
        await shop.restart(original)
        with pytest.raises(Rejected, match="an operator has ended"):
            await (await shop.team.start(purchase, "child")).result(5)
        assert DONE == ["reserve desk"]


async def test_a_stopped_agent_continues_with_its_next_message(tmp_path):
    async with edited_shop(tmp_path, original, hosts=[Till]) as shop:
        await shop.team.ingest("till/1", Say("fail"), token="fail", call=True)
        (turn,) = await shop.blocked()
        assert (turn.cause, effects_in(turn)) == ("stopped", [("pay", True)])
        await shop.team.end_turns(turn)
        await shop.restart()

        assert await shop.team.call("till/1", Say("count")) == 1
        with pytest.raises(Rejected, match="It had finished pay"):
            await shop.team.call("till/1", Say("fail"), token="fail")
        assert DONE == ["pay desk"]


async def test_a_parked_turn_lists_its_step_in_doubt(tmp_path):
    async def wire():
        DONE.append("wire")
        await asyncio.Event().wait()

    async def body(ctx):
        await ctx.step(reserve, "desk")
        ctx.send("buyer/1", Say("count"))
        await ctx.step(wire, name="wire")

    async with edited_shop(tmp_path, body) as shop:
        await shop.team.start(purchase, "1")
        await until(lambda: "wire" in DONE)
        await shop.restart()
        (turn,) = await shop.blocked()
        assert turn.cause == "parked"
        assert effects_in(turn) == [("wire", False), ("reserve", True), ("the send of Say to buyer/1", True)]

        await shop.team.end_turns(turn)

        with pytest.raises(Rejected, match="and started wire"):
            await shop.result("purchase/1")
        assert DONE == ["reserve desk", "wire"]


async def test_a_turn_that_waits_for_a_reply_can_be_ended_by_name(tmp_path):
    async def body(ctx):
        if ctx.self_id == "buyer/2":
            return await original(ctx)
        await ctx.step(pay, "deposit")
        try:
            return await ctx.call("buyer/2", Say("buy"), timeout=None)
        except BaseException:
            await ctx.step(mail, "cleanup")
            raise

    async with edited_shop(tmp_path, body) as shop:
        await shop.start("buyer/1")
        assert await shop.blocked() == []
        (turn,) = await shop.blocked(agent="buyer/1")
        assert (turn.cause, effects_in(turn)) == ("waiting", [("a call of buyer/2", False), ("pay", True)])

        await shop.team.end_turns(turn)
        await shop.approve_all()

        assert await shop.team.call("buyer/1", Say("count")) == "0"
        assert DONE == ["pay deposit", "reserve desk"]


async def test_ending_one_turn_of_a_deadlock_lets_the_other_finish(tmp_path):
    async def body(ctx):
        await ctx.step(pay, ctx.self_id)
        await ctx.ask("Both have paid?")
        return await ctx.call("buyer/2" if ctx.self_id == "buyer/1" else "buyer/1", Say("count"))

    async with edited_shop(tmp_path, body) as shop:
        await shop.start("buyer/1")
        await shop.start("buyer/2")
        await shop.approve_all()
        await shop.cluster.advance(60)
        (turn,) = await shop.blocked()
        (other,) = {"buyer/1", "buyer/2"} - {turn.agent}
        assert (turn.cause, effects_in(turn)) == ("deadlocked", [(f"a call of {other}", False), ("pay", True)])
        await shop.cluster.advance(60)

        await shop.team.end_turns(turn)

        assert await shop.result(other) == "0"
        assert await shop.blocked() == []
        assert DONE == ["pay buyer/1", "pay buyer/2"]


async def test_a_hook_cannot_be_ended(tmp_path):
    async with edited_shop(tmp_path, original, hosts=[Unstartable]) as shop:
        await shop.team.ingest("unstartable/1", Say("hello"))
        with pytest.raises(Refused, match="deploy corrected code"):
            await shop.team.end_turns(await shop.blocked(agent="unstartable/1"))
