"""Which answered calls a rollback undoes."""

from protocol.control import answered
from protocol.control.answered import AnsweredCall, AnsweredCalls, undone_alerts, undone_lines
from protocol.limits import ALERT_DETAIL_CHARS_MAX, UNDONE_CALLS_ALERT_NS
from protocol.restore.ancestry import Ancestry

FIRST = Ancestry(incarnation=1)
BACK_TO_4 = Ancestry(incarnation=2, through=((1, 4),))


def note(calls, name, after, incarnation=1):
    call = AnsweredCall("p", 1, incarnation, after, "desk/a", name)
    calls.add(name.encode(), call)
    return call


def test_an_epoch_saves_the_calls_before_its_cut_and_a_rollback_undoes_the_others():
    calls = AnsweredCalls()
    _, _, late, later = (note(calls, f"t{after}", after) for after in (2, 3, 4, 5))
    assert calls.settle(FIRST, 3, 0) == []
    assert len(calls.unsaved) == 3
    assert calls.alerts(0) == []
    assert calls.settle(BACK_TO_4, 0, 10) == [late, later]  # the commit of epoch 4 was not heard
    assert calls.settle(BACK_TO_4, 4, 11) == []
    assert calls.unsaved == {}
    assert calls.undone(9 + UNDONE_CALLS_ALERT_NS) == [late, later]
    assert [alert.detail for alert in calls.alerts(11)] == ["tokens t4, t5"]
    assert calls.alerts(10 + UNDONE_CALLS_ALERT_NS) == []


def test_reply_overtaken_by_a_rollback_or_commit_is_classified_too():
    calls = AnsweredCalls()
    calls.settle(BACK_TO_4, 6, 0)
    overtaken = note(calls, "undone", 4)
    note(calls, "saved", 5, incarnation=2)
    assert calls.settle(BACK_TO_4, 6, 0) == [overtaken]
    assert calls.unsaved == {}


def test_the_notes_and_the_alert_are_bounded_and_the_log_names_every_noted_token_as_text(monkeypatch):
    monkeypatch.setattr(answered, "ANSWERED_CALLS_MAX", 1000)
    calls = AnsweredCalls()
    for number in range(1200):
        note(calls, f"t{number}\n", 4)
    undone = calls.settle(BACK_TO_4, 4, 0)
    [alert] = undone_alerts(undone)
    assert alert.count == 1000
    assert len(alert.detail) == ALERT_DETAIL_CHARS_MAX
    text = "".join(undone_lines(undone))
    assert (text + alert.detail).isprintable()
    assert all(f"'t{number}\\n'" in text for number in range(1000))
