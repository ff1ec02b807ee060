"""What operators and callers are told about a turn that a deploy has parked."""

import pytest

from cleancut import Refused
from tests.support.redeployed import BOOK, pay, redeployed


async def old(ctx, agent):
    return await ctx.step(pay, "acme")


async def other_payee(ctx, agent):
    return await ctx.step(pay, "globex")


async def renamed(ctx, agent):
    return await ctx.step(pay, "acme", name="transfer")


@pytest.mark.parametrize(("new", "unmatched"), [(other_payee, False), (renamed, True)])
async def test_the_cause_is_told_apart_and_the_choice_that_skips_a_call_comes_last(tmp_path, new, unmatched):
    async with redeployed(tmp_path, old, new) as turn:
        await turn.accept_code()
        advice = turn.parked.reason
        assert advice.index("ctx.patched") < advice.index("--leave-standing") < advice.index("--take-recorded")
        assert ('name="pay"' in advice) == unmatched
        (step,) = (await turn.cluster.client.task("go").status()).unsettled
        assert step.cause == "diverged"
        assert step.unmatched == unmatched


async def test_an_answer_is_refused_as_parked_and_accepted_once_the_code_is_back(tmp_path):
    async with redeployed(tmp_path, old) as turn:
        (question,) = turn.cluster.questions()
        await turn.deploy(other_payee)
        await turn.accept_code()
        with pytest.raises(Refused, match="The turn is parked") as refusal:
            await turn.participant.answer(question.token, True)
        assert refusal.value.code == "parked"
        await turn.deploy(old)
        await turn.accept_code()  # the script now has the call of the code that was accepted
        assert await turn.result() == "receipt acme"
    assert BOOK == ["acme"]
