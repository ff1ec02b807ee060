"""The oracle names each planted outcome, and finds a double payment in a real run."""

import pytest

from tests.simulation.short_programs.bank import Bank
from tests.simulation.short_programs.faults import Fault, Kind
from tests.simulation.short_programs.oracle import Ending, Outcome, Verdict, judge
from tests.simulation.short_programs.programs import Done
from tests.simulation.short_programs.runner import run
from tests.simulation.short_programs.world import Case

PAID = Done(believed=(0,), caught=())
NOT_PAID = Done(believed=(), caught=())
TOLD_NOT_DONE = Done(believed=(), caught=((0, "NotDone"),))
TOLD_RESET = Done(believed=(), caught=((0, "ConnectionError"),))


def finished(count: int, *reports: Done, **facts) -> Outcome:
    return Outcome(Ending.FINISHED, (count,), reports, **facts)


@pytest.mark.parametrize(
    ("outcome", "verdict"),
    [
        (finished(1, PAID), Verdict.RIGHT),
        (finished(1, PAID, booked=(0,)), Verdict.RIGHT),
        (finished(0, TOLD_NOT_DONE), Verdict.RIGHT),
        (finished(0, PAID), Verdict.FALSE_BELIEF),
        (finished(1, NOT_PAID), Verdict.FALSE_BELIEF),
        (finished(1, PAID, booked=()), Verdict.FALSE_BELIEF),
        (finished(2, PAID), Verdict.TWICE),
        (finished(1, PAID, PAID), Verdict.TWICE),
        (finished(1, TOLD_NOT_DONE), Verdict.FALSE_DENIAL),
        (finished(1, TOLD_RESET), Verdict.CAUGHT),
        (finished(1, NOT_PAID, was_passed_by_call=True), Verdict.PASSED),
        (finished(1, PAID, peer_was_passed=True), Verdict.PASSED),
        (Outcome(Ending.REJECTED, (0,)), Verdict.RIGHT),
        (Outcome(Ending.REJECTED, (1,)), Verdict.DROPPED),
        (Outcome(Ending.REJECTED, (2,)), Verdict.TWICE),
        (Outcome(Ending.REJECTED, (0,), booked=(0,)), Verdict.FALSE_BELIEF),
        (finished(1, PAID, has_started_after_cancellation=True), Verdict.LATE_START),
        (Outcome(Ending.CANCELLED, (1,)), Verdict.DROPPED),
        (Outcome(Ending.DEAD_LETTER, (1,)), Verdict.DEAD_LETTER),
        (Outcome(Ending.PARKED, (0,), has_unanswered_request=True), Verdict.IN_DOUBT),
        (Outcome(Ending.PARKED, (1,)), Verdict.NEEDLESS_STOP),
        (Outcome(Ending.STOPPED, (1,)), Verdict.NEEDLESS_STOP),
        (Outcome(Ending.DEADLOCKED, (1,), peer_has_paid=True), Verdict.ACTED_CYCLE),
        (Outcome(Ending.DEADLOCKED, (0,), peer_has_paid=True), Verdict.NEEDLESS_STOP),
        (Outcome(Ending.DEADLOCKED, (1,)), Verdict.NEEDLESS_STOP),
        (Outcome(Ending.RETRYING, (1,)), Verdict.NEVER_ENDS),
        (Outcome(Ending.RUNNING, (0,)), Verdict.NEVER_ENDS),
        (Outcome(Ending.VANISHED, (0,)), Verdict.VANISHED),
    ],
)
def test_an_outcome_gets_its_verdict(outcome, verdict):
    assert judge(Case("account", ("idempotent?",)), outcome) == verdict


@pytest.mark.parametrize(
    ("action", "fault", "outcome", "verdict"),
    [
        ("timed", Fault(Kind.LATE, "card0"), finished(2, PAID), Verdict.OWN_TIMEOUT),
        ("timed", Fault(Kind.LATE, "card0"), finished(3, PAID), Verdict.TWICE),
        ("timed", Fault(Kind.SLOW, "limit0"), finished(2, PAID), Verdict.TWICE),
        ("limited?", Fault(Kind.LOST, "pay0"), finished(1, TOLD_RESET), Verdict.OWN_RETRY),
        ("limited?", Fault(Kind.LOST, "pay0"), finished(1, TOLD_NOT_DONE), Verdict.FALSE_DENIAL),
        ("plain", Fault(Kind.REFUSED, "end"), Outcome(Ending.STOPPED, (1,)), Verdict.HALF_DONE),
        ("plain", Fault(Kind.REFUSED, "pay0"), Outcome(Ending.STOPPED, (0,)), Verdict.NEEDLESS_STOP),
    ],
)
def test_a_fault_excuses_only_what_it_explains(action, fault, outcome, verdict):
    assert judge(Case("account", (action,), (fault,)), outcome) == verdict


@pytest.mark.parametrize(
    ("form", "action", "outcome", "verdict"),
    [
        ("account", "plain", Outcome(Ending.STOPPED, (1,)), Verdict.STANDING),
        ("bare", "plain", Outcome(Ending.STOPPED, (0,), has_unanswered_request=True), Verdict.STANDING),
        ("bare", "plain", Outcome(Ending.STOPPED, (0,)), Verdict.NEEDLESS_STOP),
        ("bare", "call", Outcome(Ending.STOPPED, (0,), has_unanswered_call=True), Verdict.NEEDLESS_STOP),
        ("bare", "saga-plain", Outcome(Ending.STOPPED, (1,)), Verdict.NEEDLESS_STOP),
        ("bare", "plain", Outcome(Ending.CANCELLED, (1,)), Verdict.DROPPED),
        ("flow", "plain", Outcome(Ending.CANCELLED, (1,)), Verdict.ENDED_WORKFLOW),
    ],
)
@pytest.mark.parametrize("kind", [Kind.REJECT, Kind.CANCEL])
def test_a_turn_that_is_given_up_stops_its_agent_only_if_a_side_effect_stands(kind, form, action, outcome, verdict):
    assert judge(Case(form, (action,), (Fault(kind, "end"),)), outcome) == verdict


@pytest.mark.parametrize(
    ("form", "fault", "verdict"),
    [
        ("flow", Fault(Kind.LOST, "card1"), Verdict.OWN_TIMEOUT),
        ("flow", Fault(Kind.CRASH, "end"), Verdict.TWICE),
        ("bare", Fault(Kind.LOST, "card1"), Verdict.TWICE),
    ],
)
def test_only_a_workflow_may_miss_a_deadline_in_a_replay_and_only_without_an_answer(form, fault, verdict):
    case = Case(form, ("timed", "timed"), (fault, Fault(Kind.SLOW, "limit0")))
    assert judge(case, Outcome(Ending.FINISHED, (1, 2), (Done(believed=(0, 1), caught=()),))) == verdict


def test_a_retry_without_its_idempotency_key_is_found(monkeypatch):
    pay = Bank.pay
    monkeypatch.setattr(Bank, "pay", lambda bank, operation, entry, token: pay(bank, operation, entry))
    case = Case("account", ("idempotent",), (Fault(Kind.LOST, "pay0"),))
    assert run(case).verdict == Verdict.TWICE
