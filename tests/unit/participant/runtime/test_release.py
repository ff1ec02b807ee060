"""Pauses between a host's attempts to hand shards over."""

from participant.runtime.cluster.hosting.release import next_pause


def attempts_in_a_day(*, released: bool) -> int:
    count = 0
    pause = 0.0
    time = 0.0
    while time < 24 * 3600:
        pause = next_pause(pause, released=released)
        count = count + 1
        time = time + pause
    return count


def test_shards_that_always_come_back_are_offered_rarely():
    assert 24 < attempts_in_a_day(released=True) < 40


def test_busy_shards_are_polled_each_minute():
    assert attempts_in_a_day(released=False) > 24 * 60
