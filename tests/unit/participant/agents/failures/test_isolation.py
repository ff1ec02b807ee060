"""Seeded crash loops: the poison message is found, and no harmless one is blamed."""

import itertools
import math
import random

import pytest

from participant.agents.failures.deaths import CRASHED, KILLED, UNKNOWN, CrashMark, State, after_death
from participant.agents.failures.isolation import Isolation

SECOND = 10**9
POISON = b"poison"


def run_until_crash(marks, durations, cause, rng):
    """Run one process in steps of a second, and return the marks that it leaves."""
    isolation = Isolation(marks, cause, 0)
    left = {mark.message: mark for mark in marks}
    running = {}
    for now in itertools.count():
        for message in [message for message, end in running.items() if end <= now]:
            if message == POISON:
                states = dict.fromkeys(running, State.RUNS) | {next(reversed(running)): State.RUNS_NEWEST}
                return [mark._replace(state=states.get(key, mark.state)) for key, mark in left.items()]
            del running[message], left[message]
            isolation.clear(message)
        for message in rng.sample(list(left), len(left)):
            if message not in running and isolation.try_start(message, now * SECOND):
                running[message] = now + durations[message]
    raise AssertionError


def blamed(seed, cause):
    rng = random.Random(seed)
    durations = {b"%d" % number: rng.choice([1, 5, 30, math.inf]) for number in range(rng.randrange(12))}
    durations[POISON] = rng.choice([1, 5, 30])
    left = [CrashMark(message, State.OPEN) for message in durations]
    for _ in range(cause.poison_after + 6):
        marks = after_death(left, cause)
        guilty = [mark.message for mark in marks if mark.state == State.GUILTY]
        if guilty:
            return guilty
        left = run_until_crash(marks, durations, cause, rng)
    return []


@pytest.mark.parametrize("cause", [CRASHED, UNKNOWN, KILLED])
def test_only_the_poison_message_is_blamed(cause):
    assert [seed for seed in range(100) if blamed(seed, cause) != [POISON]] == []


def test_without_isolation_the_poison_message_is_not_found(monkeypatch):
    monkeypatch.setattr(Isolation, "try_start", lambda *_: True)
    assert not all(blamed(seed, CRASHED) for seed in range(10))


def test_a_backlog_is_not_delayed_after_a_few_kills():
    marks = [CrashMark(b"%d" % number, State.NOT_BEGUN, 3) for number in range(100)]
    isolation = Isolation(marks, KILLED, 0)
    assert all(isolation.try_start(mark.message, 0) for mark in marks)


def test_a_suspect_that_never_comes_delays_the_others_only_briefly():
    isolation = Isolation(
        [CrashMark(b"moved", State.GOES_FIRST, 9), CrashMark(b"here", State.NOT_BEGUN, 9)], UNKNOWN, 0
    )
    assert [isolation.try_start(b"here", seconds * SECOND) for seconds in (9, 10)] == [False, True]
