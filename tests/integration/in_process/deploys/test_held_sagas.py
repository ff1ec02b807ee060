"""A hold inside a saga compensates nothing by itself. Fitting code or an operator decides what follows."""

import pytest

from cleancut import Rejected
from tests.support.edited_shop import DONE, edited_shop, mail, pay, reserve

pytestmark = pytest.mark.parametrize("agent", ["purchase/1", "buyer/1"])


def purchase_with(*, needs_approval):
    async def body(ctx):
        async with ctx.saga() as saga:
            await saga.step(reserve, "desk", compensate=mail)
            if needs_approval and not await ctx.ask("Pay?", answer=bool):
                raise Rejected("refused")
            await saga.step(pay, "desk", compensate=mail)
        return "paid"

    return body


ORIGINAL = purchase_with(needs_approval=True)
EDITED = purchase_with(needs_approval=False)


async def test_fitting_code_continues_the_block_and_compensates_a_refusal(tmp_path, agent):
    async with edited_shop(tmp_path, ORIGINAL) as shop:
        await shop.start(agent)
        await shop.deploy(EDITED)
        assert [turn.cause for turn in await shop.blocked()] == ["held"]
        assert DONE == ["reserve desk"]

        await shop.deploy(ORIGINAL)
        await shop.cluster.answer(shop.cluster.questions()[0].token, False)
        with pytest.raises(Rejected, match="refused"):
            await shop.result(agent)
        assert DONE == ["reserve desk", "mail desk"]


async def test_an_ended_block_is_not_compensated(tmp_path, agent):
    async with edited_shop(tmp_path, ORIGINAL) as shop:
        await shop.start(agent)
        await shop.deploy(EDITED)
        await shop.team.end_turns(await shop.blocked())
        await shop.restart(ORIGINAL)
        with pytest.raises(Rejected, match="It had finished reserve"):
            await shop.result(agent)
        assert DONE == ["reserve desk"]


async def test_accepted_code_completes_the_block(tmp_path, agent):
    async with edited_shop(tmp_path, ORIGINAL) as shop:
        await shop.start(agent)
        await shop.deploy(EDITED)
        await shop.team.accept_code(await shop.blocked())
        assert await shop.result(agent) == "paid"
        assert DONE == ["reserve desk", "pay desk"]
        assert shop.cluster.questions() == ()
