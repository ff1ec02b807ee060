"""The driver's clock counts the time for which the machine slept."""

import asyncio
import time

import pytest

from participant.runtime.base import clock
from participant.runtime.base.clock import LoopClock
from protocol.system.uptime import Clocks, read_clocks

HOUR = 3600 * 10**9


@pytest.fixture
def sleep(monkeypatch):
    """Lets the machine sleep, as the system shows it: the loop's time stands still, and the uptime does not."""
    slept = [0]
    real = time.clock_gettime_ns
    monkeypatch.setattr(time, "clock_gettime_ns", lambda which: real(which) + sum(slept))
    monkeypatch.setattr(clock, "_SUSPEND_CHECK_NS", 10_000_000)
    return slept.append


async def test_timers_that_became_due_during_sleep_fire_in_their_order_and_others_wait(sleep):
    made = LoopClock()
    fired = asyncio.Queue()
    timers = {hours: made.call_at(hours * HOUR, lambda hours=hours: fired.put_nowait(hours)) for hours in (3, 9, 1, 2)}
    timers[2].cancel()
    sleep(8 * HOUR)
    async with asyncio.timeout(10):
        assert [await fired.get(), await fired.get()] == [1, 3]
        assert fired.empty()
        sleep(HOUR)
        assert await fired.get() == 9
    assert not made._long_timers


async def test_a_timer_that_is_not_due_after_sleep_waits_only_for_the_rest(sleep):
    made = LoopClock()
    fired = asyncio.Event()
    at = HOUR + 200_000_000
    made.call_at(at, fired.set)
    sleep(HOUR)
    await asyncio.wait_for(fired.wait(), 10)
    assert made.now() >= at - 1_000_000


def test_a_restart_counts_the_sleep_too(sleep):
    before = read_clocks()
    if not before.boot:
        pytest.skip("this system does not name its starts")
    sleep(HOUR)
    assert read_clocks().since(before) >= HOUR


def test_an_uptime_that_was_stored_without_sleep_is_not_compared_with_ours(sleep):
    """A laptop that has slept for a week since its start would fire all timers of the next week at once."""
    now = read_clocks()
    stored = Clocks(now.wall, now.uptime, now.boot.removesuffix("+sleep"))
    sleep(168 * HOUR)
    assert read_clocks().since(stored) < HOUR
