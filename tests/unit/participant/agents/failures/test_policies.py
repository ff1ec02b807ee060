from __future__ import annotations

import pytest

from participant.agents.failures.policies import (
    Backoff,
    DeadLetter,
    DeadLettered,
    Retry,
    RetryAfter,
    Stop,
    Stopped,
    decide,
)
from protocol.envelope import Envelope
from protocol.errors import describe

ENVELOPE = Envelope(b"0" * 16, "a/b", "c/d", "Order", 1, b"\x80")


def decided(policy, attempt, error=None):
    error = error or ValueError("no")
    return decide(policy, agent="c/d", message=ENVELOPE, data=b"data", error=error, attempt=attempt, now=100)


def test_retries_wait_twice_as_long_each_time_up_to_the_maximum():
    policy = Retry(attempts=6, backoff=Backoff(first=1, factor=2, maximum=5))
    waits = [decided(policy, attempt).at - 100 for attempt in range(1, 6)]
    assert waits == [seconds * 10**9 for seconds in (1, 2, 4, 5, 5)]


def test_the_last_attempt_triggers_the_fallback_policy():
    assert isinstance(decided(Retry(attempts=2), 1), RetryAfter)
    letter = decided(Retry(attempts=2), 2)
    assert isinstance(letter, DeadLettered)
    assert letter.agent == "c/d"
    assert letter.message == ENVELOPE
    assert letter.data == b"data"
    assert letter.attempts == 2
    assert letter.at == 100
    assert letter.reason == "ValueError: no"
    assert isinstance(decided(Retry(attempts=1, then=Stop()), 1), Stopped)


def test_dead_letter_and_stop_do_not_retry():
    assert isinstance(decided(DeadLetter(), 1), DeadLettered)
    assert isinstance(decided(Stop(), 1), Stopped)


def test_a_backoff_of_many_attempts_neither_overflows_nor_takes_long():
    assert Backoff().wait_ns(10**6) == 30 * 10**9
    assert Backoff(factor=1, first=1).wait_ns(1000) == 10**9


@pytest.mark.parametrize("wrong", [{"first": -1}, {"first": 10, "maximum": 1}, {"factor": 0.5}, {"maximum": 1e12}])
def test_an_invalid_backoff_is_refused(wrong):
    with pytest.raises(ValueError, match="Backoff"):
        Backoff(**wrong)


@pytest.mark.parametrize("attempts", [0, -1, 10**9])
def test_an_invalid_number_of_attempts_is_refused(attempts):
    with pytest.raises(ValueError, match="attempts"):
        Retry(attempts=attempts)


def test_a_reason_is_one_line_of_bounded_length():
    reason = describe(ValueError("a\nb" * 1000))
    assert "\n" not in reason
    assert len(reason) <= 500
    assert describe(KeyError()) == "KeyError"


def test_error_whose_str_fails_is_still_described():
    class Mute(ValueError):
        def __str__(self):
            raise RuntimeError("no words")

    assert describe(Mute()) == "Mute: (its message is unavailable)"
