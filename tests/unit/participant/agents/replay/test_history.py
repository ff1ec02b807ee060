"""Trails through their pages, and the past of an agent."""

import random

import pytest

from participant.agents.replay.history import (
    ReplayEvent,
    ReplayHistory,
    decode_page,
    failed_calls_in,
    next_history_digest,
)
from protocol.envelope import Envelope
from protocol.epochs.course import Course
from protocol.history.records import Step

MESSAGE = b"m" * 16


def sight(number, **more):
    return ReplayEvent(("step", "pay", number, b""), number, **more)


def fresh(in_journal=(), in_ledger=()):
    return ReplayHistory(list(in_journal), list(in_ledger), 0, 0)


def pages_of(journal):
    return [decode_page(entry.result) for entry in journal.values()]


def test_a_page_is_written_only_after_a_nondeterministic_event():
    trail = fresh()
    trail.add(sight(0))
    assert not trail.due
    trail.add(sight(1, raced=True))
    assert trail.due
    assert decode_page(trail.for_ledger()[1]).sights == [sight(0), sight(1, raced=True)]
    assert not trail.due


def test_an_always_failing_step_writes_few_pages_and_a_lost_page_loses_no_failure():
    trail, of, journal = fresh(), sight(0).of, {}
    for attempt in range(1, 101):
        trail.record_failure(
            of,
            Step(
                "step", "pay", 0, "failed", attempt, attempt, "", b"", f"error {attempt}", course=Course(runs=attempt)
            ),
        )
        if trail.due:
            trail.for_ledger()
    assert trail.pages == 20
    trail.for_ledger()
    trail.lost()
    again = fresh(in_ledger=[decode_page(trail.for_ledger()[1])])
    again.add(sight(0))
    again.write(journal, MESSAGE)
    found = failed_calls_in(journal.values())[of]
    assert (found.began, found.course.runs, found.reason, found.failed_with) == (1, 100, "error 100", "error 99")


def test_when_the_first_of_a_batch_is_skipped_the_rest_does_not_join_the_batch_before():
    first = fresh()
    for each in (sight(0), sight(1), sight(2, joins=True)):
        first.add(each)
    trail = fresh(in_ledger=[decode_page(first.for_ledger()[1])])
    trail.follow(*trail.batch())
    trail.skip(trail.batch()[:1])
    assert trail.events == [sight(0), sight(2)]
    assert list(trail.ahead) == [sight(2).of]


@pytest.mark.parametrize("seed", range(50))
def test_journal_and_ledger_give_the_replay_history_back_whatever_runs_do_and_whichever_pages_are_lost(seed):
    chance = random.Random(seed)
    journal, ledger = {}, []
    trail = fresh()
    for number in range(60):
        match chance.choice(["see", "see", "see", "pass over", "cut", "claim", "lose", "fail", "restart"]):
            case "see" if trail.ahead:
                trail.follow(trail.batch()[0])
            case "see":
                trail.add(sight(number, raced=True))
            case "pass over" if trail.ahead:
                trail.skip(trail.batch())
            case "cut":
                trail.write(journal, MESSAGE)
                assert fresh(pages_of(journal), ledger).events == trail.events
            case "claim":
                ledger.append(decode_page(trail.for_ledger()[1]))
                assert fresh(pages_of(journal), ledger).events == fresh((), ledger).events == trail.events
            case "lose":
                trail.for_ledger()
                trail.lost()
            case "fail" | "restart" as end:
                if end == "fail":
                    trail.failed(lambda _: chance.random() < 0.3)
                trail.write(journal, MESSAGE)
                trail, before = fresh(pages_of(journal), ledger), trail
                assert (trail.events, trail.failures) == (before.events, before.failures)


def after(history):
    past = 0
    for each in history:
        past = next_history_digest(past, Envelope(each.lower().encode() * 16, "a/a", "b/b", "t", 1, each.encode()))
    return past


def test_history_digests_match_only_for_the_same_message_sequence():
    histories = ["", "a", "A", "b", "ab", "ba", "abc", "acb", "bc", "aab"]
    assert len({after(history) for history in histories}) == len(histories)
