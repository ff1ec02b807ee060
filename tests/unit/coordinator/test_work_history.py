"""The counts behind the charts of the overview."""

from coordinator.runtime.participants.work_history import WorkHistory
from protocol.control.work import Work


def test_a_period_keeps_the_peak_of_the_sum_over_sessions():
    history = WorkHistory()
    history.report(1, Work(queued=5), now=100)
    history.report(2, Work(queued=3, failed=1), now=101)
    history.report(1, Work(running=2), now=102)
    history.remove(2)
    history.report(1, Work(running=1), now=130)
    assert history.total == Work(running=1)
    assert history.peaks(now=135) == [(30, Work(running=2, queued=8, failed=1)), (0, Work(running=1))]


def test_periods_older_than_an_hour_are_left_out():
    history = WorkHistory()
    history.report(1, Work(queued=5), now=0)
    assert history.peaks(now=3599)
    assert not history.peaks(now=3600)
