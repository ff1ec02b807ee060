"""Which errors make a saga block compensate, and which calls it compensates."""

import pytest

from participant import CallCancelled, CallDeadlock, CallFailed, NotDone, QuestionExpired, Rejected, StepFailed
from participant.agents.calls.errors import repairable
from participant.agents.sagas import rules
from protocol.calls import CANCELLED, Answer

OUTAGE = ConnectionError("down")
FINAL = [StepFailed(), Rejected(), CallCancelled(), QuestionExpired(), TimeoutError()]
CURABLE = [OUTAGE, NotDone(), KeyError(), CallFailed(), CallDeadlock(), repairable("a wrong API key")]


@pytest.mark.parametrize("error", FINAL, ids=repr)
def test_a_final_error_decides_also_for_a_group(error):
    assert rules.is_final(error, given_up=[], of_steps=[])
    assert rules.is_final(ExceptionGroup("", [OUTAGE, error]), given_up=[], of_steps=[])


@pytest.mark.parametrize("error", CURABLE, ids=repr)
def test_an_error_that_a_retry_may_cure_is_not_final(error):
    assert not rules.is_final(error, given_up=[], of_steps=[])


def test_a_steps_timeout_is_final_only_once_its_own_retries_have_run_out():
    timeout = TimeoutError()
    assert not rules.is_final(timeout, given_up=[], of_steps=[timeout])
    assert rules.is_final(timeout, given_up=[timeout], of_steps=[timeout])


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({"value": b"\xc0"}, True), ({"error": b"no"}, False), ({"reason": CANCELLED}, False), ({"reason": "bug"}, None)],
)
def test_an_answer_shows_whether_its_callee_has_committed(fields, expected):
    assert rules.has_acted(Answer(b"id", "Reserve", **fields)) is expected


def test_a_rejection_hides_its_cause_and_names_the_action():
    group = ExceptionGroup("", [StepFailed("full"), OUTAGE])
    rejected = rules.rejection_for(group, "book")
    assert (str(rejected), rejected.action) == ("the request could not be completed, and was undone", "book")
    assert rules.describe_cause(group) == "StepFailed: full and ConnectionError: down"
    assert rejected.__cause__ is group
