"""Accepted code no longer reaches a saga's action. No decision lets a compensation count as done without running."""

from contextlib import suppress

import pytest

from cleancut import DidNotHappen, Refused, Rejected, TakeRecorded, current
from tests.support.edited_shop import edited_shop

pytestmark = pytest.mark.parametrize("agent", ["purchase/1", "buyer/1"])

PRICE = 40_250
DISCOUNT = 500
CARD: list[int] = []
NIGHTS: set[int] = set()


@pytest.fixture(autouse=True)
def empty_books():
    CARD.clear()
    NIGHTS.clear()


async def book_night(night):
    NIGHTS.add(night)


async def cancel_night(night):
    NIGHTS.remove(night)


async def charge(cents):
    CARD.append(cents)


async def refund(cents, action_token=""):
    CARD.append(-cents)


async def pay_back(cents, action_token=""):
    CARD.append(-cents)


def trip(nights):
    async def body(ctx):
        async with ctx.saga() as saga:
            for night in range(nights):
                await saga.step(book_night, night, compensate=cancel_night)
            await saga.step(charge, PRICE, compensate=refund)
            await ctx.ask("Keep it?", answer=bool)

    return body


async def accept(shop):
    await shop.team.accept_code(await shop.blocked())
    await shop.cluster.advance(5)


async def cancel_under_accepted_code(shop, agent, body):
    await shop.start(agent)
    await shop.deploy(body)
    await shop.cluster.task(agent).cancel()
    await accept(shop)


def parked(shop):
    (turn,) = shop.cluster.participants["p1"].parked
    return turn


async def test_a_refund_cannot_take_the_result_of_a_booking(tmp_path, agent):
    async with edited_shop(tmp_path, trip(nights=3)) as shop:
        await cancel_under_accepted_code(shop, agent, trip(nights=2))
        turn = parked(shop)
        assert "--leave-standing" in turn.reason
        assert "--take-recorded" not in turn.reason
        assert "name=" not in turn.reason
        with pytest.raises(Refused, match=r"refund\(40250\) cannot take the result"):
            await shop.cluster.settle(turn.token, TakeRecorded())

        await shop.cluster.settle(turn.token, DidNotHappen())
        await shop.cluster.advance(5)
        (failure,) = (await shop.cluster.task(agent).status()).failures
        assert "book_night(2)" in failure.reason
        if agent in shop.cluster.stopped:
            assert f"`cleancut turns end {agent}`" in failure.reason
            ((effect,),) = (turn.effects for turn in await shop.blocked())
            assert effect.name == "book_night(2)"
        else:
            assert [letter.standing for letter in shop.cluster.dead_letters] == [("book_night",)]
    assert CARD == [PRICE, -PRICE]
    assert {2} == NIGHTS


async def test_the_earlier_code_compensates_everything_and_the_task_lists_nothing(tmp_path, agent):
    original = trip(nights=3)
    async with edited_shop(tmp_path, original) as shop:
        await cancel_under_accepted_code(shop, agent, trip(nights=2))
        await shop.deploy(original)
        await accept(shop)
        status = await shop.cluster.task(agent).status()
        assert (status.state, status.failures, status.effects) == ("cancelled", [], [])
    assert CARD == [PRICE, -PRICE]
    assert not NIGHTS


def purchase(edit=""):
    async def body(ctx):
        async with ctx.saga() as saga:
            if edit == "add":
                await saga.step(book_night, 1, compensate=cancel_night)
            if edit != "remove":
                await saga.step(charge, PRICE, compensate=refund, name="pay" if edit == "rename" else "charge")
            await ctx.ask("Keep it?", answer=bool)

    return body


@pytest.mark.parametrize("edit", ["add", "rename"])
async def test_a_cancelled_saga_waits_at_an_edited_action_and_then_refunds(tmp_path, agent, edit):
    original = purchase()
    async with edited_shop(tmp_path, original) as shop:
        await cancel_under_accepted_code(shop, agent, purchase(edit))
        assert "Deploy code that makes the recorded call" in parked(shop).reason
        assert CARD == [PRICE]
        await shop.deploy(original)
        await shop.cluster.advance(5)
        status = await shop.cluster.task(agent).status()
        assert (status.state, status.failures) == ("cancelled", [])
    assert CARD == [PRICE, -PRICE]
    assert not NIGHTS


async def test_the_first_remedy_for_an_action_that_accepted_code_has_missed_refunds_it(tmp_path, agent):
    original = purchase()
    async with edited_shop(tmp_path, original) as shop:
        await cancel_under_accepted_code(shop, agent, purchase("remove"))
        (failure,) = (await shop.cluster.task(agent).status()).failures
        assert "cannot compensate that. Deploy the earlier code, retry the message" in failure.reason
        assert CARD == [PRICE]

        await shop.deploy(original)
        if agent in shop.cluster.stopped:
            await shop.cluster.resume_agent(agent)
        else:
            await shop.cluster.retry_dead_letters(agent=agent)
        await shop.cluster.advance(5)
        await accept(shop)
        assert not (await shop.cluster.task(agent).status()).failures
    assert CARD == [PRICE, -PRICE]
    assert not NIGHTS


async def test_a_compensation_is_not_taken_for_an_action_with_the_same_function(tmp_path, agent):
    def transfer(*, pays_out):
        async def body(ctx):
            async with ctx.saga() as saga:
                await saga.step(charge, PRICE, compensate=refund)
                if pays_out:
                    await saga.step(refund, DISCOUNT, compensate=charge)
                await ctx.ask("Keep it?", answer=bool)

        return body

    async with edited_shop(tmp_path, transfer(pays_out=True)) as shop:
        await cancel_under_accepted_code(shop, agent, transfer(pays_out=False))
        turn = parked(shop)
        assert "--take-recorded" not in turn.reason
        with pytest.raises(Refused, match="cannot take the result"):
            await shop.cluster.settle(turn.token, TakeRecorded())
        await shop.cluster.settle(turn.token, DidNotHappen())
        await shop.cluster.advance(5)
    assert CARD == [PRICE, -DISCOUNT, -PRICE]


async def test_a_refund_cannot_take_the_result_of_a_plain_step(tmp_path, agent):
    def purchase(*, books_a_night):
        async def body(ctx):
            async with ctx.saga() as saga:
                await saga.step(charge, PRICE, compensate=refund)
                if books_a_night:
                    await ctx.step(book_night, 1)
                await ctx.ask("Keep it?", answer=bool)

        return body

    async with edited_shop(tmp_path, purchase(books_a_night=True)) as shop:
        await cancel_under_accepted_code(shop, agent, purchase(books_a_night=False))
        turn = parked(shop)
        assert "--take-recorded" not in turn.reason
        with pytest.raises(Refused, match="cannot take the result"):
            await shop.cluster.settle(turn.token, TakeRecorded())
        await shop.cluster.settle(turn.token, DidNotHappen())
        await shop.cluster.advance(5)
    assert CARD == [PRICE, -PRICE]


async def test_a_plain_step_cannot_take_the_result_of_a_refund(tmp_path, agent):
    async def declined(ctx):
        with suppress(Rejected):
            async with ctx.saga() as saga:
                await saga.step(charge, PRICE, compensate=refund)
                raise Rejected("declined")
        await ctx.ask("Sorry", answer=bool)

    async def accepted(ctx):
        await ctx.step(charge, PRICE)
        await ctx.step(book_night, 1)

    async with edited_shop(tmp_path, declined) as shop:
        await shop.start(agent)
        await shop.deploy(accepted)
        await accept(shop)
        with pytest.raises(Refused, match="cannot take the result"):
            await shop.cluster.settle(parked(shop).token, TakeRecorded())


async def test_a_renamed_step_inside_a_compensation_keeps_its_result(tmp_path, agent):
    def declined(inner):
        async def undo(cents):
            await current().step(inner, cents)
            await current().ask("Is it back?", answer=bool)

        async def body(ctx):
            with suppress(Rejected):
                async with ctx.saga() as saga:
                    await saga.step(charge, PRICE, compensate=undo, idempotent_compensation=True)
                    raise Rejected("declined")
            return "declined"

        return body

    async with edited_shop(tmp_path, declined(refund)) as shop:
        await shop.start(agent)
        await shop.deploy(declined(pay_back))
        await accept(shop)
        await shop.cluster.settle(parked(shop).token, TakeRecorded())
        await shop.approve_all()
        assert await shop.result(agent) == "declined"
    assert CARD == [PRICE, -PRICE]


async def test_a_renamed_compensation_keeps_its_result(tmp_path, agent):
    def declined(compensation):
        async def body(ctx):
            with suppress(Rejected):
                async with ctx.saga() as saga:
                    await saga.step(charge, PRICE, compensate=compensation)
                    raise Rejected("declined")
            await ctx.ask("Sorry", answer=bool)
            return "declined"

        return body

    async with edited_shop(tmp_path, declined(refund)) as shop:
        await shop.start(agent)
        await shop.deploy(declined(pay_back))
        (held,) = await shop.blocked()
        assert "keep the name refund" in held.reason
        await accept(shop)
        turn = parked(shop)
        assert "name=" not in turn.reason
        await shop.cluster.settle(turn.token, TakeRecorded())
        await shop.approve_all()
        assert await shop.result(agent) == "declined"
    assert CARD == [PRICE, -PRICE]
