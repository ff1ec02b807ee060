"""Time between two looks at the clocks."""

import sys
import time

import pytest

from protocol.system.uptime import Clocks, read_clocks, uptime_ns


def test_the_uptime_counts_as_long_as_the_machine_is_up():
    earlier = Clocks(wall=5_000, uptime=100, boot="b1")
    assert Clocks(wall=9_999_999, uptime=130, boot="b1").since(earlier) == 30
    assert Clocks(wall=0, uptime=130, boot="b1").since(earlier) == 30


def test_wall_clock_is_used_across_a_reboot_and_never_goes_backwards():
    earlier = Clocks(wall=5_000, uptime=100, boot="b1")
    assert Clocks(wall=5_070, uptime=3, boot="b2").since(earlier) == 70
    assert Clocks(wall=4_000, uptime=3, boot="b2").since(earlier) == 0
    assert Clocks(wall=5_070, uptime=130).since(Clocks(wall=5_000, uptime=100)) == 70, "no name of the start"


def test_two_clock_readings_share_a_boot_and_do_not_go_backwards():
    first = read_clocks()
    second = read_clocks()
    assert 0 <= second.since(first) < 60_000_000_000
    assert first.boot == second.boot


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a monotonic clock that stands still in sleep")
def test_the_time_asleep_counts_even_if_this_python_has_no_name_for_that_clock(monkeypatch):
    asleep = 3600 * 10**9
    boottime = 7
    monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: 5 + asleep * (clock == boottime))
    assert uptime_ns() == 5 + asleep
