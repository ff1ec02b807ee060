"""The warning about blocking code names code that blocks, and is silent when only the machine is slow."""

import gc
import itertools

import pytest

from participant.runtime.network.connection import blocked_time, loop_watch, watchdog
from protocol.system import python_gc

# The wall, CPU and run-queue seconds between two samples; the agents that take turns; whether a warning is due.
STALLS = {
    "time.sleep": ([(0.2, 0, 0)] * 7, 1, True),
    "a computation": ([(0.2, 0.2, 0)] * 7, 1, True),
    "a long computation on a busy machine": ([(0.2, 0.02, 0.18)] * 50, 1, True),
    "a call that holds the GIL": ([(3, 3, 0)], 1, True),
    "a short computation on a busy machine": ([(0.2, 0.01, 0.19)] * 20, 1, False),
    "a paused process": ([(5, 0, 0), (0.2, 0.1, 0)], 1, False),
    "a throttled process": ([(0.5, 0.01, 0)] * 20, 1, False),
    "many short turns": ([(0.2, 0.2, 0)] * 20, 1000, False),
}


@pytest.mark.parametrize(("intervals", "agents", "warns"), STALLS.values(), ids=STALLS)
async def test_only_code_that_blocks_is_reported(intervals, agents, warns, monkeypatch, caplog):
    clocks = [100.0, 0.0, 0.0]
    monkeypatch.setattr(loop_watch, "monotonic", lambda: clocks[0])
    monkeypatch.setattr(loop_watch, "cpu_without_collections", lambda: clocks[1])
    monkeypatch.setattr(loop_watch, "seconds_queued", lambda _: clocks[2])
    running = itertools.cycle((f"doc/{number}", "Doc.on_text") for number in range(agents))
    watch = loop_watch.LoopWatch(
        "p1", "00", coordinators=[], token="", ca_file=None, wake=bool, running=lambda _: next(running), cooldown=False
    )
    watch._pulse()
    report = watch._check()
    for interval in intervals:
        clocks[:] = map(sum, zip(clocks, interval, strict=True))
        report = watch._check()
    watch.stop()
    assert report["busy"], "the session must be kept alive whatever the cause"
    assert bool(report["message"]["sentence"]) == warns
    assert ("Doc.on_text holds the event loop" in caplog.text) == warns


def test_the_time_of_a_full_collection_is_not_charged_to_the_running_code(request, monkeypatch):
    cpu = [100.0]
    monkeypatch.setattr(blocked_time, "process_time", lambda: cpu[0])
    seen_meanwhile = []

    def take_a_second(phase, _):
        if phase == "start":
            cpu[0] += 1
            seen_meanwhile.append(blocked_time.cpu_without_collections())

    request.addfinalizer(blocked_time.time_collections())
    with python_gc.collector_off():
        before = blocked_time.cpu_without_collections()
        gc.callbacks.append(take_a_second)
        try:
            gc.collect()
        finally:
            gc.callbacks.remove(take_a_second)
        cpu[0] += 0.25
        assert blocked_time.cpu_without_collections() == pytest.approx(before + 0.25)
    assert seen_meanwhile == [pytest.approx(before)]


@pytest.mark.parametrize(("cpu", "runnable", "holds"), [(1.5, True, True), (0, False, True), (0.05, True, False)])
def test_the_watchdog_does_not_blame_the_gil_for_a_starved_process(cpu, runnable, holds, monkeypatch):
    readings = iter([(7, runnable), (7 + cpu, runnable)])
    monkeypatch.setattr(watchdog, "processor_use", lambda _: next(readings))
    dog = watchdog.Watchdog(0)
    assert not dog._holds_gil(0.5)
    assert dog._holds_gil(2) == holds


async def test_the_watchdog_has_nobody_to_notify_while_its_worker_lacks_the_database():
    lacks_database = [True]
    watch = loop_watch.LoopWatch(
        "p1",
        "00",
        coordinators=["https://leader"],
        token="",
        ca_file=None,
        wake=bool,
        running=lambda _: ("", ""),
        cooldown=False,
        lacks_database=lambda: lacks_database[0],
    )
    # The watchdog passes on even an idle report if the GIL is held.
    assert not watch._check()["coordinators"]
    lacks_database[0] = False
    assert watch._check()["coordinators"] == ["https://leader"]
