"""Which record a request gets if its node takes another way."""

import pytest

from participant.agents.replay.history import RecordedCall, Traits
from participant.agents.steps.matching import Matcher
from tests.unit.participant.agents.steps.step_calls import call, pay


def last_run(*runs):
    """Whose answer each request of the last run gets, until one waits for an operator.

    A word's digits are a timestamp, and its ``deps`` follow a ``/``. ``!`` pays, and ``?`` is interrupted.
    """
    earlier = {}
    ends = {}
    answers = {}
    has_acted = False
    for run in runs:
        matcher = Matcher(earlier.values(), {**ends}, by_order=False)
        got = []
        acted_before = has_acted
        for number, word in enumerate(run.split()):
            new = call(pay, text := word.strip("!?"))
            prompt, has_object, _ = text.encode().partition(b"/")
            new.matches_by_input = True
            new.objects_digest = text.encode().strip(b"0123456789")
            new.ordinal = number
            new.bound_values_digest = has_object and prompt
            if not matcher.match_in_lane(new):
                if matcher.inputs.was_lent(new):
                    return " ".join([*got, "refused"])
                matcher.match_by_position(new, has_acted=acted_before)
            if new.has_borrowed_record:
                return " ".join([*got, f"waits:{answers[new.position]}"])
            traits = Traits(
                new.bound_values_digest,
                new.owner,
                "",
                True,
                0,
                0,
                0,
                objects_digest=new.objects_digest,
                original_ordinal=new.original_ordinal,
                code_version=1,
            )
            made = earlier.setdefault(new.position, RecordedCall(new.position, new.intent, traits))
            earlier[new.position] = RecordedCall(made.position, made.intent, traits)
            got.append(answers.get(new.position, "new"))
            has_acted |= "!" in word
            if "?" not in word:
                ends[new.position] = made.intent
                answers.setdefault(new.position, text)
    return " ".join(got)


@pytest.mark.parametrize(
    ("runs", "got"),
    [
        (["ann bob", "cid bob ann"], "new bob ann"),
        (["ann1 bob2", "bob3 ann4"], "bob2 ann1"),
        (["ann! bob", "ANN BOB CID"], "waits:ann"),
        (["ann! bob!", "bob cid"], "bob waits:ann"),
        (["ann! bob!", "bob ANN"], "bob waits:ann"),
        (["ann! bob!", "bob ann cid"], "bob ann new"),
        (["bob? ann!", "ANN"], "waits:ann"),
        (["ann", "cid ann!", "cid ANN"], "cid waits:ann"),
        (["order1! order2!", "order2 order3"], "order2 order1"),
        (["ann! bob1! cid", "cid bob2"], "cid bob1"),
        (["ann!", "bob ann"], "waits:ann"),
        (["ann", "Ann!", "ANN"], "waits:Ann"),
        (["ann bob", "Ann bob cid!", "ANN bob CID"], "waits:Ann"),
        (["order1?", "order2", "order2 order1"], "order2 new"),
        (["monday! tuesday!", "tuesday tuesday"], "tuesday waits:monday"),
        (["pay/ann! pay/bob!", "pay/bob pay/cid pay/ann"], "pay/bob waits:pay/ann"),
        (["pay/ann!", "pay/bob pay/ann"], "waits:pay/ann"),
        (["ann/old! bob/old!", "bob/new cid/new ann/new"], "waits:bob/old"),
        (["order1/old! order2/same!", "order2/same order1/new"], "order2/same waits:order1/old"),
    ],
)
def test_each_input_matching_rule_gives_its_result(runs, got):
    assert last_run(*runs) == got


@pytest.mark.parametrize(("has_acted", "ordinal"), [(True, 0), (False, 1)])
def test_a_run_that_may_have_paid_waits_for_a_reworded_record_of_another_lane(has_acted, ordinal):
    old = call(pay, "ann")
    new = call(pay, "Ann", lane=".1")
    made = RecordedCall(
        old.position, old.intent, Traits(old.bound_values_digest, old.owner, "", True, 0, 0, 0, objects_digest=b"ann")
    )
    new.matches_by_input = True
    new.objects_digest = b"Ann"
    Matcher([made], {old.position: old.intent}, by_order=False).match_by_position(new, has_acted=has_acted)
    assert new.ordinal == ordinal
    assert new.has_borrowed_record == has_acted


def test_a_run_with_a_new_token_finds_its_record_in_another_lane_and_behind_an_unknown_call():
    new = call(pay, "new token", lane=".1")
    position = ("step", "pay", 1, b"")
    made = RecordedCall(position, b"old token", Traits(b"ann", new.owner, ".2", True, 0, 0, 0, objects_digest=b"ann"))
    new.matches_by_input = True
    new.bound_values_digest = b"ann"
    new.objects_digest = b"ann"
    assert Matcher([made], {position: made.intent}, by_order=False).match_by_position(new) is made
