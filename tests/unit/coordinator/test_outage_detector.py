"""A leader's worker is given up at once only if the database has answered all along, and its watchdog has not."""

import pytest

from coordinator.election import ClusterRow
from coordinator.leader.events import LeaderLapsed
from coordinator.outage_detector import OutageDetector
from protocol.limits import LEAD_BEAT_NS, LEAD_NS


def verdict(rounds=range(10), fails=(), busy=(), holder="old.1", winner="we.1"):
    vigil = OutageDetector()
    for number in rounds:
        now = (100 + number) * LEAD_BEAT_NS
        vigil.saw(ClusterRow(1, holder), now, LEAD_NS, ours=holder == "we.1", failed=number in fails)
        vigil.busy("old" if number in busy else "another", now)
    for _ in range(2):
        vigil.saw(ClusterRow(2, winner), 110 * LEAD_BEAT_NS, LEAD_NS, ours=winner == "we.1", failed=False)
    found = vigil.take()
    assert vigil.take() is None
    return found


@pytest.mark.parametrize(
    ("seen", "silent"),
    [
        ({}, "old"),
        ({"fails": [2], "busy": [2]}, "old"),
        ({"busy": [8]}, None),
        ({"fails": [8]}, None),
        ({"rounds": [0, 1, 9]}, None),
        ({"rounds": range(7)}, None),
        ({"holder": ""}, None),
        ({"holder": "we.1"}, None),
        ({"winner": "third.1"}, None),
    ],
)
def test_new_leader_detects_how_the_previous_one_lapsed(seen, silent):
    assert verdict(**seen) == (None if silent is None else LeaderLapsed(silent=silent))
