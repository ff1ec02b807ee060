"""The harness is judged by planted bugs: each is caught, and by the oracle that is there for it.

``cleancut simulate mutants`` runs all of them; here those that a few seeds catch.
"""

import pytest

from simulations.mutants.planted import MUTANTS, Patcher, on, planted
from simulations.sweeps.seeds import run_seed

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

CAUGHT_BY = {
    "checkpoint-without-unacknowledged": {"I6"},
    "checkpoint-ahead-of-log": {"I52"},
    "checkpoint-of-any-base": {"I31"},
    "checkpoint-unread": {"I52"},
    "checkpoint-without-steps": {"I52"},
    "checkpoint-built-upon": {"I12", "I52"},
    "busy-unheard": {"I43"},
    "busy-needs-connection": {"I43"},
    "busy-newcomer-hurried": {"I43"},
    "busy-for-ever": {"I43"},
    "change-unheard": {"L10"},
    "never-idle": {"L10"},
    "reports-wait-for-ever": {"P4"},
    "abort-overtakes-reports": {"P4"},
    "seal-drops-reports": {"I8"},
    "late-marker": {"I1", "I2", "I3", "I4"},
    "late-marker-seen": {"P1"},
    "always-idle": {"I60", "I1"},
    "deferred-never-sent": {"I1", "I2"},
    "idle-is-empty": {"I1"},
    "idle-too-early": {"I60"},
    "deferred-overwritten": {"I1", "I2"},
    "deferred-for-any-build": {"I60"},
    "no-fifo": {"I6"},
    "repeats": {"I6"},
    "no-resend": {"L1", "L2", "L3", "I6"},
    "live-state": {"I26", "I5"},
    "unrouted-forgotten": {"I1"},
    "epoch-reused": {"I10", "I11"},
    "manifest-before-seal": {"I9"},
    "commit-before-manifest": {"I12"},
    "told-at-seal": {"I11"},
    "wrong-message": {"I1", "I5"},
    "channel-dropped": {"I1", "I12"},
    "snapshot-before-packs": {"I12"},
    "no-file-sync": {"I12"},
    "no-folder-sync": {"I12"},
    "any-term": {"I20"},
    "not-handed-over": {"I26"},
    "handed-over-twice": {"I26"},
    "timers-lost": {"I26"},
    "state-kept": {"I5", "I26"},
    "begun-early": {"I28"},
    "not-fenced": {"I23"},
    "old-incarnation": {"I6", "I22"},
    "back-to-the-base": {"I31"},
    "incarnation-in-memory": {"I24"},
    "any-session": {"I24"},
    "newer-dropped": {"I25"},
    "restored-again": {"I27"},
    "timers-twice": {"I26"},
    "timers-by-wall-clock": {"I39"},
    "no-way-further-back": {"L8"},
    "claim-after-call": {"I29"},
    "token-of-chance": {"I29"},
    "input-by-its-place": {"I29"},
    "identity-is-the-name": {"I29"},
    "ledger-rolls-back": {"I29"},
    "undone-at-own-place": {"I29"},
    "undone-of-any-arguments": {"I29"},
    "log-without-sync": {"I19", "I29"},
    "acknowledged-at-once": {"I19", "I29"},
    "released-at-emit": {"I30"},
    "released-by-the-newest": {"I30"},
    "outputs-forgotten": {"I30"},
    "sinks-unfenced": {"I23"},
    "input-not-replayed": {"I19"},
    "input-of-two-hosts": {"I6"},
    "input-had-forgotten": {"I6", "I26"},
    "input-stays-away": {"I19"},
    "renamed-anew": {"I29"},
    "input-misnamed": {"I19", "I6", "I29"},
    "two-hosts": {"I35"},
    "left-on-the-way": {"I26", "I5"},
    "names-on-the-way": {"I26"},
    "names-of-one-rollback": {"I35"},
    "map-unchecked": {"I36"},
    "given-is-lost": {"L3"},
    "own-agents-only": {"I31"},
    "given-up-unasked": {"I35"},
    "policy-ignored": {"I31"},
    "word-overrides": {"I29"},
    "fork-charges": {"I37"},
    "fork-delivers": {"I37"},
    "old-session": {"I6", "I1", "I2", "I4"},
    "sealed-aborted": {"I11"},
    "forsaken-unasked": {"I11", "I12"},
    "sealed-for-ever": {"L1", "L3"},
    "any-report": {"I1", "I26", "I7"},
    "join-open": {"I1", "I4", "I7", "AssertionError"},
    "maker-matters": {"P4", "L1", "L3"},
    "digest-unchecked": {"I16"},
    "listing-believed": {"I14"},
    "packs-unscrubbed": {"L11"},
    "layers-unscrubbed": {"L11"},
    "scrub-needs-commits": {"L11"},
    "damaged-pack-kept": {"L11"},
    "repeated-wrongly": {"I1"},
    "repeated-wrongly-seen": {"P1"},
    "never-repeated": {"L6"},
    "timers-do-not-age": {"I39"},
    "patch-empty": {"I26"},
    "table-not-stored": {"I12"},
    "busy-overlooked": {"I26"},
    "aborted-forgets": {"I26", "I5"},
    "acknowledged-unlogged": {"I17"},
    "sent-unlogged": {"I6", "I17", "I31"},
    "released-unlogged": {"I30"},
    "holes-passed-over": {"I17", "I31"},
    "rebased-beside": {"P1"},
    "not-claimed": {"I17"},
    "works-on": {"I40"},
    "shard-works-on": {"I40", "I50"},
    "shard-not-drained": {"I40", "I50"},
    "shard-sent-by-both": {"I1", "I6", "I50"},
    "shard-unlogged": {"I17", "I31"},
    "shard-never-released": {"I50"},
    "begins-without-doubt": {"I29"},
    "begins-without-undone": {"I29"},
    "leaves-in-flight": {"I40"},
    "suspended-unlisted": {"I40"},
    "suspended-forgotten": {"I35"},
    "held-sent-twice": {"I35", "I40"},
    "arrival-unlogged": {"I31"},
    "impatient": {"I41"},
    "pauses-stay-short": {"I41"},
    "retry-overtaken": {"I41"},
    "letter-not-kept": {"I41"},
    "letters-stale": {"I41"},
    "letters-not-restored": {"I41"},
    "retried-letter-stays": {"I41"},
    "decision-durable-at-once": {"I42"},
    "decision-unlogged": {"I41"},
    "finished-steps-anew": {"I29"},
    "newest-marked-only": {"I15"},
    "steps-expire-at-once": {"I29"},
    "call-asked-again": {"I44"},
    "call-not-restored": {"I44"},
    "call-unlogged": {"I44"},
    "answer-in-flight-ignored": {"I44"},
    "call-failure-untold": {"I44"},
    "circle-unseen": {"I44"},
    "sleeps-unsaved": {"I51"},
    "wakes-without-timers": {"I51"},
    "asleep-with-mail": {"I50", "I26", "I17"},
    "sleeper-stays": {"P1", "I51"},
    "forget-unlogged": {"I31", "I17"},
    "forget-drops-mail": {"I51"},
    "forget-keeps-own": {"I51"},
    "begins-with-old-ids": {"I50"},
    "reply-early": {"I45"},
    "replies-not-restored": {"I45"},
}
SEEDS = 60
FIRST = {
    "repeats": 4,
    "idle-is-empty": 46,
    "deferred-overwritten": 10,
    "digest-unchecked": 30,
    "repeated-wrongly": 15,
    "repeated-wrongly-seen": 10,
    "never-repeated": 7,
    "table-not-stored": 15,
    "busy-overlooked": 7,
    "asleep-with-mail": 2,
    "sleeper-stays": 1,
    "forget-unlogged": 9,
    "shard-works-on": 3,
    "shard-not-drained": 1,
    "shard-sent-by-both": 74,
    "shard-unlogged": 1,
    "shard-never-released": 1,
    "begins-without-doubt": 6,
    "begins-without-undone": 14,
    "steps-expire-at-once": 20,
    "input-had-forgotten": 37,
    "old-incarnation": 33,
    "sealed-aborted": 42,
    "call-unlogged": 4,
    "answer-in-flight-ignored": 175,
    "circle-unseen": 6,
    "replies-not-restored": 6,
    "busy-unheard": 1,
    "busy-needs-connection": 7,
    "busy-newcomer-hurried": 11,
    "busy-for-ever": 26,
    "change-unheard": 0,
    "never-idle": 3,
    "abort-overtakes-reports": 23,
    "retry-overtaken": 12,
    "letters-stale": 15,
    "letters-not-restored": 16,
    "decision-unlogged": 4,
    "works-on": 4,
    "leaves-in-flight": 15,
    "suspended-unlisted": 2,
    "suspended-forgotten": 16,
    "late-marker": 2,
    "acknowledged-unlogged": 7,
    "held-sent-twice": 5,
    "arrival-unlogged": 38,
    "left-on-the-way": 8,
    "names-of-one-rollback": 175,
    "not-claimed": 1,
    "checkpoint-of-any-base": 23,
    "checkpoint-without-steps": 4,
    "given-is-lost": 216,
    "own-agents-only": 60,
    "given-up-unasked": 16,
    "policy-ignored": 60,
    "word-overrides": 16,
    "input-by-its-place": 32,
    "identity-is-the-name": 14,
    "fork-charges": 13,
    "fork-delivers": 13,
    "outputs-forgotten": 21,
    "timers-by-wall-clock": 28,
    "log-without-sync": 1,  # before it a participant finds the hole itself and does not start
    "sent-unlogged": 7,  # before it all go back so often that the next rollback waits
    "no-way-further-back": 20,
    "packs-unscrubbed": 9,
    "layers-unscrubbed": 19,
    "scrub-needs-commits": 4,
    "damaged-pack-kept": 9,
    "any-report": 12,
    "any-term": 6,
    "claim-after-call": 1,
    "handed-over-twice": 7,
    "holes-passed-over": 9,
    "input-misnamed": 2,
    "input-stays-away": 2,
    "listing-believed": 16,
    "live-state": 12,
    "maker-matters": 12,
    "names-on-the-way": 10,
    "newer-dropped": 22,
    "no-resend": 4,
    "not-handed-over": 7,
    "old-session": 18,
    "rebased-beside": 4,
    "released-unlogged": 2,
    "renamed-anew": 2,
    "restored-again": 17,
    "token-of-chance": 3,
    "undone-at-own-place": 4,
    "wrong-message": 11,
}
"""Seed to begin with, where the ones before it take long and see nothing, or not what the oracle is for."""


@pytest.mark.parametrize("name", sorted(CAUGHT_BY))
def test_a_planted_bug_is_caught_by_the_oracle_that_is_there_for_it(name):
    first = FIRST.get(name, 0)
    caught = next((found for seed in range(first, first + SEEDS) if not (found := run_seed(seed, name)).ok), None)
    assert caught is not None, f"{name}: {MUTANTS[name].what}: not caught within {SEEDS} seeds"
    assert caught.invariant in CAUGHT_BY[name], f"{name} is caught as {caught.invariant}: {caught.text}"


def test_a_patch_is_undone_when_the_run_is_over():
    from protocol.channels.fifo import SendingEnd

    before = SendingEnd.put
    with planted("late-marker"):
        assert SendingEnd.put is not before
        assert on("late-marker")
    assert SendingEnd.put is before
    assert not on("late-marker")


def test_a_patcher_puts_back_what_it_replaced_twice():
    class Thing:
        value = 1

    patcher = Patcher()
    patcher.method(Thing, "value", lambda old: old + 1)
    patcher.method(Thing, "value", lambda old: old + 1)
    assert Thing.value == 3
    patcher.undo()
    assert Thing.value == 1


@pytest.mark.parametrize("name", sorted(MUTANTS))
def test_a_planted_bug_takes_the_calls_of_what_it_replaces(name):
    """Else it is caught by its own TypeError, and says nothing of the oracles."""
    with planted(name):
        assert on(name)


def test_a_planted_bug_that_does_not_take_the_calls_is_named():
    class Thing:
        def ack(self, through, *, now, slow=False): ...

    for wrong in (lambda self: 0, lambda self, through: 0, lambda self, through, now, slow, more: 0):
        patcher = Patcher()
        with pytest.raises(TypeError, match=r"Thing\.ack as planted does not take"):
            patcher.method(Thing, "ack", lambda _, wrong=wrong: wrong)
    Patcher().method(Thing, "ack", lambda _: lambda *args, **more: 0)
