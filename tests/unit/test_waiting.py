"""Nearly every test of several parts relies on these waits, so a wait must not end without its condition."""

import pytest

from tests.support.waiting import block_until, until


async def test_a_wait_returns_the_first_true_answer():
    answers = iter([None, 0, "plain", [], "awaited", "", "blocking"])

    async def ask():
        return next(answers)

    assert await until(lambda: next(answers)) == "plain"
    assert await until(ask) == "awaited"
    assert block_until(lambda: next(answers)) == "blocking"


async def test_a_timed_out_wait_names_its_condition():
    with pytest.raises(AssertionError, match=r"not within 0\.01 s: a leader"):
        await until(lambda: False, "a leader", 0.01)
    with pytest.raises(AssertionError, match=r"the condition at .*test_waiting\.py:\d+"):
        block_until(lambda: False, seconds=0.01)
