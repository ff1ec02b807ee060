"""An operator accepts the code that holds a turn."""

from dataclasses import dataclass

import pytest

from cleancut import Refused
from tests.support.edited_shop import DONE, edited_shop, mail, pay, purchase, reserve

both_kinds = pytest.mark.parametrize("agent", ["purchase/1", "buyer/1"])


@dataclass
class Refusal:
    pass


async def original(ctx):
    await ctx.step(reserve, "desk")
    await ctx.ask("Pay?")
    await ctx.step(pay, "desk")
    return "original"


async def with_clock(ctx):
    ctx.now()
    await ctx.step(reserve, "desk")
    await ctx.ask("Pay?")
    await ctx.step(pay, "desk")
    return "with clock"


async def without_question(ctx):
    await ctx.step(reserve, "desk")
    await ctx.step(mail, "desk")
    await ctx.ask("Mailed?", key="mailed")
    return "without question"


async def without_mail(ctx):
    await ctx.step(reserve, "desk")
    await ctx.ask("Mailed?", key="mailed")
    return "without mail"


async def without_reservation(ctx):
    await ctx.ask("Pay?")
    await ctx.ask("Sure?")
    return "without reservation"


async def with_clock_only(ctx):
    ctx.now()
    await ctx.ask("Pay?")
    return "with clock only"


async def with_renamed_step(ctx):
    await ctx.step(pay, "desk")
    await ctx.ask("Pay?")
    return "with renamed step"


@both_kinds
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_an_accepted_turn_continues_after_a_crash_and_repeats_nothing(tmp_path, agent, durability):
    async with edited_shop(tmp_path, original, durability=durability) as shop:
        await shop.start(agent)
        await shop.deploy(with_clock)
        (turn,) = await shop.blocked()
        assert (turn.agent, turn.cause, turn.can_accept) == (agent, "held", True)
        assert "has recorded step reserve" in turn.reason
        assert "asks for ctx.now" in turn.reason

        decision = await shop.team.accept_code(turn, why="only a log line")
        assert (decision.turns, decision.skipped, decision.durable) == ([turn], {}, True)
        await shop.restart()

        assert await shop.blocked() == []
        await shop.approve_all()
        assert await shop.result(agent) == "with clock"
        assert DONE == ["reserve desk", "pay desk"]


@both_kinds
@pytest.mark.parametrize(
    ("accepted", "later"),
    [(with_clock, original), (without_question, without_mail), (without_reservation, with_clock_only)],
    ids=["added", "old question never reached", "old step never reached"],
)
async def test_the_next_edit_holds_an_accepted_turn_again(tmp_path, agent, accepted, later):
    async with edited_shop(tmp_path, original) as shop:
        await shop.start(agent)
        await shop.deploy(accepted)
        await shop.team.accept_code(await shop.blocked())
        assert await shop.blocked(cause="held") == []

        await shop.deploy(later)
        assert [turn.cause for turn in await shop.blocked()] == ["held"]
        await shop.deploy(accepted)
        assert await shop.blocked(cause="held") == []


@both_kinds
async def test_a_preview_does_not_apply_to_a_later_deploy(tmp_path, agent):
    async def same_hold(ctx):
        return await with_clock(ctx)

    async with edited_shop(tmp_path, original) as shop:
        await shop.start(agent)
        await shop.deploy(with_clock)
        (seen,) = await shop.blocked()
        await shop.restart()
        assert await shop.blocked() == [seen]

        await shop.deploy(same_hold)
        assert (await shop.blocked())[0].reason == seen.reason
        with pytest.raises(Refused, match="has changed since the preview"):
            await shop.team.accept_code(seen)


@both_kinds
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_the_preview_shows_a_refusal_that_comes_after_the_difference(tmp_path, agent, durability):
    async def asks_twice(ctx):
        await ctx.step(reserve, "desk")
        await ctx.ask("Pay?")
        await ctx.ask("Close?")

    async with edited_shop(tmp_path, asks_twice, durability=durability) as shop:
        await shop.start(agent)
        await shop.cluster.answer(shop.cluster.questions()[0].token, False)
        await shop.cluster.idle()
        await shop.deploy(with_clock)
        (turn,) = await shop.blocked()
    assert turn.reason.endswith("may ignore what the turn has got: the answer False to 'Pay?'")


async def test_a_refusal_that_arrives_after_the_preview_stops_the_decision(tmp_path):
    async def waits_for_refusal(ctx):
        await ctx.receive(Refusal, timeout="1d")

    async def pays_at_once(ctx):
        await ctx.step(pay, "desk")

    async with edited_shop(tmp_path, waits_for_refusal) as shop:
        await shop.start("purchase/1")
        await shop.deploy(pays_at_once)
        (seen,) = await shop.blocked()
        assert "may ignore" not in seen.reason
        await shop.cluster.send("purchase/1", Refusal())

        (turn,) = await shop.blocked()
        assert turn.reason.endswith("the message Refusal")
        with pytest.raises(Refused, match="has changed since the preview"):
            await shop.team.accept_code(seen)
        assert DONE == []


async def test_a_held_workflow_keeps_its_status_and_shows_the_new_one_once_it_is_accepted(tmp_path):
    async def asks(ctx):
        ctx.set_status("waiting")
        await ctx.ask("Pay?")

    async def skips_the_question(ctx):
        ctx.set_status("approved")
        await ctx.sleep("1d")

    async with edited_shop(tmp_path, asks) as shop:
        await shop.start("purchase/1")
        await shop.deploy(skips_the_question)
        assert (await shop.team.workflow(purchase, "1").status()).status == "waiting"
        await shop.team.accept_code(await shop.blocked())
        await shop.cluster.idle()
        assert (await shop.team.workflow(purchase, "1").status()).status == "approved"


async def test_an_edit_that_only_rewords_a_status_shows_it_after_the_replay(tmp_path):
    def with_status(text):
        async def body(ctx):
            await ctx.step(reserve, "desk")
            ctx.set_status(text)
            await ctx.ask("Pay?")

        return body

    async with edited_shop(tmp_path, with_status("waiting")) as shop:
        await shop.start("purchase/1")
        await shop.deploy(with_status("with the manager"))
        assert (await shop.team.workflow(purchase, "1").status()).status == "with the manager"


@both_kinds
async def test_a_turn_that_was_accepted_on_reverted_code_finishes_on_the_patched_code(tmp_path, agent):
    async def old(ctx):
        await ctx.ask("Over the limit?")
        await ctx.step(pay, "desk")
        await ctx.ask("Delivered?")
        return "old"

    async def patched(ctx):
        if not ctx.patched("higher limit"):
            await ctx.ask("Over the limit?")
        await ctx.step(pay, "desk")
        await ctx.ask("Delivered?")
        return "patched"

    async with edited_shop(tmp_path, patched) as shop:
        await shop.start(agent)
        await shop.deploy(old)
        await shop.team.accept_code(await shop.blocked())
        await shop.deploy(patched)
        await shop.team.accept_code(await shop.blocked())
        await shop.approve_all()
        assert await shop.result(agent) == "patched"
        assert DONE == ["pay desk"]


@both_kinds
async def test_an_accepted_step_that_may_repeat_a_side_effect_still_parks(tmp_path, agent):
    async with edited_shop(tmp_path, original) as shop:
        await shop.start(agent)
        await shop.deploy(with_renamed_step)
        await shop.team.accept_code(await shop.blocked())

        (turn,) = await shop.blocked()
        assert (turn.cause, turn.can_accept) == ("parked", False)
        assert DONE == ["reserve desk"]
        with pytest.raises(Refused, match="not held for an edit"):
            await shop.team.accept_code(turn)
        await shop.deploy(with_clock_only)
        assert [turn.cause for turn in await shop.blocked()] == ["held"]


async def test_one_decision_also_releases_the_hold_of_an_edited_wait(tmp_path):
    async def two_waits(ctx):
        await ctx.sleep(1)
        await ctx.sleep("30d")
        await ctx.step(pay, "desk")
        return "two waits"

    async def one_wait(ctx):
        await ctx.sleep("30d")
        await ctx.step(pay, "desk")
        return "one wait"

    async with edited_shop(tmp_path, two_waits) as shop:
        await shop.start("purchase/1")
        await shop.cluster.advance(2)
        await shop.deploy(one_wait)
        await shop.team.accept_code(await shop.blocked())

        assert await shop.blocked() == []
        # As the preview warns, the long sleep has taken the outcome of the short one.
        assert await shop.result("purchase/1") == "one wait"
        assert DONE == ["pay desk"]


async def test_many_turns_are_selected_by_kind_and_a_stale_one_is_skipped(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.clients.client.CONSULT_ROWS_MAX", 2)
    monkeypatch.setattr("participant.clients.client.TURNS_PER_DECISION_MAX", 1)
    async with edited_shop(tmp_path, original) as shop:
        for agent in ("purchase/1", "purchase/2", "purchase/3", "buyer/1"):
            await shop.start(agent)
        await shop.deploy(with_clock)
        turns = await shop.blocked(kind="purchase")
        await shop.team.accept_code(turns[0])

        decision = await shop.team.accept_code(turns)

        assert [turn.agent for turn in decision.turns] == ["purchase/2", "purchase/3"]
        assert list(decision.skipped) == ["purchase/1"]
        assert [turn.agent for turn in await shop.blocked()] == ["buyer/1"]


async def test_wrong_input_is_refused_by_name(tmp_path):
    async with edited_shop(tmp_path, original) as shop:
        with pytest.raises(TypeError, match=r"turns from blocked_turns\(\)"):
            await shop.team.accept_code("purchase/1")
        with pytest.raises(Refused, match="is not a cause"):
            await shop.team.blocked_turns(cause="stuck")
        with pytest.raises(Refused, match="is not a kind"):
            await shop.team.blocked_turns(kind="purchase/1")
        assert (await shop.team.accept_code([])).turns == []
