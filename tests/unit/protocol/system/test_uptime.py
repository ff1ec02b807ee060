"""Time between two looks at the clocks."""

from protocol.system.uptime import Clocks, read_clocks


def test_the_uptime_counts_as_long_as_the_machine_is_up():
    earlier = Clocks(wall=5_000, uptime=100, boot="b1")
    assert Clocks(wall=9_999_999, uptime=130, boot="b1").since(earlier) == 30
    assert Clocks(wall=0, uptime=130, boot="b1").since(earlier) == 30


def test_wall_clocks_count_over_a_start_of_the_machine_and_never_backwards():
    earlier = Clocks(wall=5_000, uptime=100, boot="b1")
    assert Clocks(wall=5_070, uptime=3, boot="b2").since(earlier) == 70
    assert Clocks(wall=4_000, uptime=3, boot="b2").since(earlier) == 0
    assert Clocks(wall=5_070, uptime=130).since(Clocks(wall=5_000, uptime=100)) == 70, "no name of the start"


def test_two_looks_at_this_machine():
    first = read_clocks()
    second = read_clocks()
    assert 0 <= second.since(first) < 60_000_000_000
    assert first.boot == second.boot
