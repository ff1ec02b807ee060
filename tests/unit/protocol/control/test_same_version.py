"""How a process tells that others of its cluster run another release."""

import pytest

from protocol.control.same_version import PROTOCOL_VERSION, CoordinatorsRelease
from protocol.data_format import DATA_FORMAT
from protocol.postgres.earlier_release import QUIET_POLLS, EarlierRelease, Traces

OWN = {"cleancut-leader": "0", "cleancut-protocol": str(PROTOCOL_VERSION)}
EARLIER = {"cleancut-leader": "0"}
LATER = {"cleancut-leader": "0", "cleancut-protocol": str(PROTOCOL_VERSION + 1)}
LEADS = {"cleancut-leader": "1"}
PROXY = {"server": "nginx"}


def test_the_data_format_and_the_protocol_version_rise_together():
    assert DATA_FORMAT - 7 == PROTOCOL_VERSION - 4, (
        "raise both: otherwise two releases admit each other, and the first write of one ends the other's processes"
    )


@pytest.mark.parametrize(
    ("rounds", "waits"),
    [
        ([[{}, PROXY]], False),
        ([[OWN]], False),
        ([[EARLIER, OWN | LEADS]], False),
        ([[EARLIER | LEADS], [OWN | LEADS]], False),
        ([[OWN | LEADS | {"cleancut-unheard": "w1"}]], False),
        ([[EARLIER | LEADS], [OWN | LEADS | {"cleancut-unheard": "w1"}]], True),
        ([[OWN, EARLIER]], True),
        ([[OWN, LATER | LEADS]], True),
        ([[OWN | LEADS | {"cleancut-other-release": "w1"}]], True),
        ([[EARLIER | LEADS], [{}], [OWN]], True),
    ],
)
def test_a_participant_waits_only_on_evidence_and_then_for_a_leader_of_its_release(rounds, waits):
    release = CoordinatorsRelease()
    obstacles = [release.obstacle(answers) for answers in rounds]
    assert bool(obstacles[-1]) == waits


def traces(beat=1, *, is_fresh):
    return Traces(DATA_FORMAT - 1, "w1.boot", beat, ["w1.boot 100.5"], is_fresh)


def test_nobody_waits_after_a_graceful_shutdown():
    assert EarlierRelease().has_stopped(Traces(DATA_FORMAT - 1, "", 9, [], is_fresh=False))


def test_killed_workers_are_gone_once_their_rows_are_expired_and_quiet():
    release = EarlierRelease()
    assert not any(release.has_stopped(traces(is_fresh=True)) for _ in range(2 * QUIET_POLLS))
    assert release.has_stopped(traces(is_fresh=False))
    assert not release.is_alive


def test_rows_that_expired_during_an_outage_do_not_count_as_gone():
    release = EarlierRelease()
    assert not any(release.has_stopped(traces(is_fresh=False)) for _ in range(QUIET_POLLS))
    assert not release.has_stopped(traces(2, is_fresh=False))
    assert release.is_alive
