"""A ``repeatable`` step with other arguments runs again, instead of getting the result of the recorded ones."""

import datetime
from functools import partial
from types import SimpleNamespace

import pytest

from cleancut.adapters import model_step
from participant.agents.replay.history import is_dormant
from tests.support.old_turns import as_earlier_release
from tests.support.redeployed import BOOK, pay, redeployed

RATES = {"JPY": 160, "USD": 1, "CHF": 2}
world = SimpleNamespace()


@pytest.fixture(autouse=True)
def _world():
    world.currency = "JPY"
    world.asked = []


async def rate(currency):
    world.asked.append(currency)
    return RATES[currency]


def convert(ctx, currency, **options):
    return ctx.step(rate, currency, repeatable=True, **options)


SPELLINGS = {
    "an argument": convert,
    "a closure": lambda ctx, currency: ctx.step(lambda: rate(currency), repeatable=True),
    "a partial": lambda ctx, currency: ctx.step(partial(rate, currency), repeatable=True),
    "an intent": lambda ctx, currency: convert(ctx, currency, intent=currency),
}


@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize("is_edit", [True, False], ids=["an edit", "a setting"])
@pytest.mark.parametrize("look_up", SPELLINGS.values(), ids=SPELLINGS)
async def test_it_runs_again_once_and_the_payment_has_the_new_rate(tmp_path, look_up, is_edit, durability):
    async def body(ctx, _agent):
        factor = await look_up(ctx, world.currency)
        await ctx.ask("Pay?")
        return await ctx.step(pay, f"{factor} {world.currency}")

    deployed = partial(body) if is_edit else body
    async with redeployed(tmp_path, body, durability=durability) as turn:
        world.currency = "USD"
        await turn.deploy(deployed)
        await turn.deploy(deployed)
        await turn.result()
    assert BOOK == ["1 USD"]
    assert world.asked == ["JPY", "USD"]


async def test_it_runs_again_for_another_file(tmp_path):
    async def body(ctx, _agent):
        with (tmp_path / world.currency).open() as file:
            return await ctx.step(file.read, repeatable=True)

    for currency in RATES:
        (tmp_path / currency).write_text(currency)
    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.result() == "USD"


async def test_a_turn_that_has_paid_with_the_old_result_is_held_until_the_old_arguments_return(tmp_path):
    async def body(ctx, _agent):
        return await ctx.step(pay, await convert(ctx, world.currency))

    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.cluster.client.blocked_turns(cause="held")
        world.currency = "JPY"
        await turn.deploy(body)
        assert await turn.result() == "receipt 160"
    assert BOOK == [160]
    assert world.asked == ["JPY", "USD"]


async def test_only_the_changed_one_of_several_runs_again(tmp_path):
    async def body(ctx, _agent):
        return [await convert(ctx, currency) for currency in (world.currency, "CHF")]

    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.result() == [1, 2]
    assert world.asked == ["JPY", "CHF", "USD"]


async def test_an_unfinished_one_leaves_no_open_step_behind(tmp_path):
    async def unreliable_rate(currency):
        if currency == "JPY":
            raise ConnectionError("the exchange is closed")
        return await rate(currency)

    async def body(ctx, _agent):
        return await ctx.step(unreliable_rate, world.currency, repeatable=True)

    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        await turn.cluster.advance(3600)
        assert await turn.result() == 1
        await turn.cluster.idle()
        (unfinished,) = [entry for entry in await turn.cluster.effects.entries() if entry.state == "claimed"]
        assert is_dormant(unfinished)


async def test_the_side_effects_inside_it_are_not_repeated(tmp_path):
    async def body(ctx, _agent):
        async def book_and_look_up(currency):
            await ctx.step(pay, "fee")
            return RATES[currency]

        return await ctx.step(book_and_look_up, world.currency, repeatable=True)

    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.result() == 1
    assert BOOK == ["fee"]


KEEPING = {
    'diverged="replay"': lambda ctx: convert(ctx, world.currency, diverged="replay"),
    "the same intent": lambda ctx: convert(ctx, world.currency, intent="the rate"),
    "a model's request": lambda _ctx: model_step(partial(rate, world.currency)),
}


@pytest.mark.parametrize("look_up", KEEPING.values(), ids=KEEPING)
async def test_a_declaration_keeps_the_recorded_result(tmp_path, look_up):
    async def body(ctx, _agent):
        return await look_up(ctx)

    async with redeployed(tmp_path, body) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.result() == 160
    assert world.asked == ["JPY"]


async def test_the_time_in_its_closure_is_no_other_argument(tmp_path):
    async def body(ctx, _agent):
        now = datetime.datetime.now(datetime.UTC)
        return await ctx.step(lambda: rate("JPY") if now else None, repeatable=True)

    async with redeployed(tmp_path, body, body) as turn:
        assert await turn.result() == 160
    assert world.asked == ["JPY"]


@pytest.mark.parametrize("level", [0, 3])
async def test_a_turn_of_an_earlier_release_keeps_the_recorded_result(tmp_path, level):
    async def body(ctx, _agent):
        return await ctx.step(pay, await convert(ctx, world.currency))

    async with redeployed(tmp_path, body, body, begun_by=partial(as_earlier_release, level)) as turn:
        world.currency = "USD"
        await turn.deploy(body)
        assert await turn.result() == "receipt 160"
