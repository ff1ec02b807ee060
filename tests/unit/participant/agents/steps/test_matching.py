"""Which place a call gets when its turn has run before."""

import functools

from participant.agents.replay.history import RecordedCall, Traits
from participant.agents.steps.comparison import differs_only_in_name
from participant.agents.steps.matching import Matcher
from participant.agents.steps.options import StepOptions, step_call
from participant.agents.steps.rules import EVERYTHING, TurnSteps
from tests.unit.participant.agents.steps.step_calls import call, pay


def matcher(earlier, *, by_order=False):
    """`earlier`: the calls of the run before, by ordinal."""
    made = [
        RecordedCall(
            ("step", earlier_call.name, ordinal, b""),
            earlier_call.intent,
            Traits(earlier_call.bound_values_digest, earlier_call.owner, earlier_call.lane, False, 0, 0, 0),
        )
        for ordinal, earlier_call in earlier.items()
    ]
    return Matcher(made, by_order=by_order)


def ordinals(found, *calls):
    waiting = [call for call in calls if not found.match_in_lane(call)]
    for pending_call in [pending for pending in waiting if not found.match_in_any_lane(pending)]:
        found.match_by_position(pending_call)
    return [call.ordinal for call in calls]


def test_equal_calls_are_distinguished_by_their_lanes():
    found = matcher({0: call(pay, 5, lane=".2"), 1: call(pay, 5, lane=".1")})
    assert ordinals(found, call(pay, 5, lane=".1"), call(pay, 5, lane=".2")) == [1, 0]


def test_call_matches_its_position_across_lanes_before_a_new_call_takes_it():
    found = matcher({0: call(pay, 5, lane=".1")})
    assert ordinals(found, call(pay, 900, lane=".1"), call(pay, 5, lane=".2")) == [1, 0]


def test_a_call_with_other_arguments_takes_a_position_only_in_its_own_lane():
    found = matcher({0: call(pay, 5, lane=".1"), 1: call(pay, 7, lane=".2")})
    assert ordinals(found, call(pay, 8, lane=".2"), call(pay, 9, lane=".3")) == [1, 2]
    assert list(found.unmatched) == [("step", "pay", 0, b"")]


def test_unknown_ordinal_is_used_before_a_later_one():
    assert ordinals(matcher({1: call(pay, 7)}), call(pay, 5)) == [0]


def test_bound_values_distinguish_calls():
    for holding in (lambda n: lambda: pay(n), lambda n: lambda held=n: pay(held), lambda n: functools.partial(pay, n)):
        found = matcher({0: call(holding(5)), 1: call(holding(900))})
        assert ordinals(found, call(holding(900)), call(holding(5))) == [1, 0]


def test_a_turn_without_a_replay_history_keeps_the_order_of_its_calls():
    found = matcher({0: call(pay, 5), 1: call(pay, 7)}, by_order=True)
    steps = TurnSteps()
    assert ordinals(found, call(pay, 7, steps=steps), call(pay, 5, steps=steps)) == [0, 1]


def named(name, cents, function=pay):
    settings = {"retry": None, "resolve": None, "idempotent": False, "diverged": "refuse"}
    made = step_call("a/b", TurnSteps(), function, (cents,), {}, StepOptions(name=name, intent=EVERYTHING, **settings))
    return RecordedCall(
        made.position,
        made.intent,
        Traits(made.bound_values_digest, made.owner, "", False, 0, 0, 0, named_function=made.named_function),
    )


def test_a_step_that_differs_only_in_its_name_is_a_twin():
    old = named("old", 7)
    assert differs_only_in_name(old, named("new", 7))
    assert not any(differs_only_in_name(old, other) for other in (old, named("new", 8), named("new", 7, abs)))


def test_step_stays_pending_until_replay_reaches_its_twin():
    old = named("old", 7)
    new = named("new", 7)
    assert Matcher([old, new], by_order=False).may_reach(old, [old, new], lambda _: True)
    assert not Matcher([old], by_order=False).may_reach(old, [old, new], lambda _: True)


def test_a_call_renames_only_a_step_of_its_lane_with_its_arguments_and_another_name():
    def gone(name, cents, lane=""):
        owner = call(pay).owner.replace(":pay", ":no_such_function")
        return RecordedCall(
            ("step", name, cents, b""), call(pay, cents).intent, Traits(b"", owner, lane, False, 0, 0, 0)
        )

    old = gone("charge", 5)
    found = Matcher([gone("charge", 7), gone("debit", 5, lane=".1"), gone("pay", 5), old], by_order=False)
    new = call(pay, 5)
    new.traits = Traits(new.bound_values_digest, new.owner, "", False, 0, 0, 0, code_version=2)
    assert list(found.former_names(new, lambda traits: traits.code_version == 2)) == [old]
    assert not list(found.former_names(new, lambda _: True)), "the code has not changed"
    assert not list(found.former_names(new, lambda _: False)), "the old code had both steps"


def test_abandoned_call_releases_a_guessed_position_to_one_equal_call():
    found = matcher({0: call(pay, 5)})
    sooner = call(pay, 900)
    assert ordinals(found, sooner) == [0]
    assert [bool(found.release_guess(sooner, has_begun=True)) for _ in range(2)] == [True, False]
    assert not found.unmatched
    assert ordinals(found, call(pay, 7), call(pay, 5), call(pay, 5)) == [1, 0, 2]


def test_abandoned_call_keeps_its_own_position():
    found = matcher({0: call(pay, 5)})
    same = call(pay, 5)
    ordinals(found, same)
    assert found.release_guess(same, has_begun=True) is None


def test_call_keeps_a_guessed_position_if_it_may_have_run_with_its_token():
    found = matcher({0: call(functools.partial(pay, 5))})
    other = call(functools.partial(pay, 900))
    assert ordinals(found, other) == [0]
    assert found.release_guess(other, has_begun=True) is None
    assert found.release_guess(other, has_begun=False) is not None


def test_position_returns_to_the_call_that_finished_there_despite_a_recorded_guess():
    sooner = call(pay, 900)
    fallback = call(pay, 5)
    found = Matcher(matcher({0: sooner}).earlier.values(), {fallback.position: fallback.intent}, by_order=False)
    assert ordinals(found, sooner) == [0]
    found.release_guess(sooner, has_begun=True)
    assert ordinals(found, fallback) == [0]
