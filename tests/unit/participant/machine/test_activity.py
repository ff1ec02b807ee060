"""What a participant tells the leader under the policies `event` and `adaptive`."""

import pytest

from participant.machine.activity import ActivityMeter, Counts
from protocol.control.triggers import Triggers

LIMITS = Triggers(output_wait_ns=200, turns=10, bytes=1000)
AT_CUT = Counts(100, 5000, 7)


@pytest.fixture
def meter():
    meter = ActivityMeter()
    meter.watch(LIMITS)
    meter.cut(1, AT_CUT)
    meter.committed(1)
    assert not meter.poll(1, AT_CUT, 0).changed
    return meter


@pytest.mark.parametrize(("more", "due"), [({"turns": 110}, "10 turns"), ({"bytes": 6000}, "1,000 bytes of messages")])
def test_only_the_first_change_and_reaching_the_limit_are_reported(meter, more, due):
    assert meter.poll(1, Counts(101, 5000, 7), 0).changed
    assert meter.poll(1, Counts(109, 5999, 7), 0) is None
    assert meter.poll(1, AT_CUT._replace(**more), 0).due == due


def test_the_oldest_output_sets_the_time(meter):
    meter.poll(1, Counts(101, 5000, 8), 50)
    assert meter.poll(1, Counts(102, 5000, 9), 249) is None
    assert meter.next_poll_at == 250
    assert meter.poll(1, Counts(102, 5000, 9), 250).due == "outputs wait"
    assert meter.next_poll_at is None


def test_activity_from_a_failed_epoch_counts_toward_the_next_one(meter):
    now = AT_CUT._replace(turns=200)
    meter.cut(2, now)
    assert not meter.poll(1, now, 0).changed
    meter.dropped(2)
    report = meter.poll(1, now, 0)
    assert report.epoch == 1
    assert report.due == "10 turns"


def test_a_new_leader_gets_the_report_again_if_it_wants_any(meter):
    meter.watch(LIMITS)
    assert meter.poll(1, AT_CUT, 0).epoch == 1
    meter.watch(None)
    assert meter.poll(1, Counts(900, 9000, 9), 0) is None
