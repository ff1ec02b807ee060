"""How long a busy loop pauses for the other threads."""

from participant.runtime.base import gil
from participant.runtime.base.gil import (
    BURST_CHECKS,
    IDLE_INTERVAL_NS,
    PAUSE_NS_MAX,
    PAUSE_NS_MIN,
    GilSharing,
    next_pause,
)
from protocol.limits import TURN_SLICE_NS


def pauses(used):
    found = [PAUSE_NS_MIN]
    for _ in range(10):
        found.append(next_pause(paused=found[-1], worked=TURN_SLICE_NS, used=used(found[-1])))
    return found


def test_a_thread_that_fills_each_pause_gets_half_of_the_time_and_no_more():
    assert pauses(lambda paused: paused)[-3:] == [PAUSE_NS_MAX] * 3


def test_idle_threads_cost_the_shortest_pause():
    assert {*pauses(lambda _: 0)} == {PAUSE_NS_MIN}


def test_a_thread_with_little_work_gets_little_time():
    assert 100_000 <= max(pauses(lambda paused: min(paused, 100_000))) <= 200_000


def test_threads_that_need_no_gil_do_not_slow_the_loop_down():
    assert {*pauses(lambda paused: paused + TURN_SLICE_NS)} == {PAUSE_NS_MIN}


def test_only_a_loop_that_stays_busy_pauses(monkeypatch):
    now = [0]
    slept = []
    monkeypatch.setattr(gil, "monotonic_ns", lambda: now[0])
    monkeypatch.setattr(gil, "thread_time_ns", lambda: 0)
    monkeypatch.setattr(gil, "sleep", slept.append)
    sharing = GilSharing()

    def look(times, *, more):
        for _ in range(times):
            now[0] += IDLE_INTERVAL_NS
            sharing.pause_if_busy(more=more)

    for _ in range(3):
        look(BURST_CHECKS - 1, more=True)
        look(3, more=False)
    assert slept == []
    look(BURST_CHECKS, more=True)
    assert len(slept) == 1
