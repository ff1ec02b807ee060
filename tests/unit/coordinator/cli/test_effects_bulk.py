"""Which steps a filter selects."""

import pytest

from coordinator.cli.commands.agents.steps_bulk import Filter
from participant.effects.entries import in_step

ROW = {
    "token": "a" * 32,
    "agent": "shop/ann",
    "name": in_step("charge", "b" * 32),
    "task": None,
    "why": "`charge` raised TimeoutError",
    "standing": "in-doubt",
    "left_over": False,
}


@pytest.mark.parametrize(
    "miss",
    [{"agent": "shop/an"}, {"step": "refund"}, {"task": "order-*"}, {"why": "gap"}, {"left_over": True}],
)
def test_a_step_must_match_every_filter(miss):
    wanted = Filter(agent="shop/*", step="charge", why="Timeout")
    assert wanted.matches(ROW)
    assert not wanted._replace(**miss).matches(ROW)


def test_a_broad_filter_never_runs_the_replacement_of_a_finished_step():
    left_over = ROW | {"standing": "diverged", "left_over": True}
    assert not Filter().allows("did_not_happen", left_over)
    assert not Filter(tokens=frozenset({"a" * 32, "c" * 32})).allows("did_not_happen", left_over)
    assert Filter(left_over=True).allows("did_not_happen", left_over)


def test_a_broad_filter_never_skips_the_call_after_a_left_over_step():
    diverged = ROW | {"standing": "diverged"}
    left_over = diverged | {"left_over": True, "unmatched": True}
    assert Filter().allows("take_recorded", diverged)
    assert not Filter().allows("take_recorded", left_over)
    assert Filter(left_over=True).allows("take_recorded", left_over)
    assert not Filter(left_over=True).allows("take_recorded", left_over | {"can_take_recorded": False})
