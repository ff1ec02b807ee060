"""When a step whose last attempt did nothing may still have happened."""

import pytest

from participant.agents.steps.doubt import has_doubt_inside, may_have_lost_claim
from participant.agents.steps.table import Facts
from participant.effects.entries import State, in_step
from protocol.control.gaps import Gap
from tests.unit.participant.agents.steps.test_table import entry, step, verdict

OUTER, MIDDLE, INNER = "a" * 32, "b" * 32, "c" * 32


@pytest.mark.parametrize("unheard", [[], ["p9/0123"]])
@pytest.mark.parametrize("holds", [None, False, True])
@pytest.mark.parametrize("released_at", [None, 99, 100])
def test_a_claim_may_be_lost_exactly_if_the_table_doubts_a_plain_step(unheard, holds, released_at):
    call = step()
    gap = None if holds is None else Gap(name="recover/7", why="a backup was put back", at=100, holds=holds)
    known = None if released_at is None else entry(call, State.RELEASED, ended_at=released_at)
    is_doubted = bool(verdict(call, *filter(None, [known]), unheard=unheard, gap=gap).doubt)
    assert may_have_lost_claim(Facts(agent="till/a", unheard=unheard, gap=gap), known) == is_doubted


def test_only_an_interrupted_side_effect_below_a_step_puts_it_in_doubt():
    wrapper = entry(step(repeatable=True), State.CLAIMED, token=MIDDLE, name=in_step("wrapper", OUTER))
    payment = entry(step(), State.CLAIMED, token=INNER, name=in_step("charge", MIDDLE))
    assert has_doubt_inside(OUTER, [wrapper, payment], running=())
    assert not has_doubt_inside(OUTER, [wrapper], running=())
    assert not has_doubt_inside(OUTER, [wrapper, payment], running=[INNER])
    assert not has_doubt_inside("d" * 32, [wrapper, payment], running=())
