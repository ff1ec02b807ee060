"""Which processes count as left over from an interrupted step."""

import os
import signal
import subprocess
import sys
import time

import pytest

from participant.runtime.workspaces import children

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

BOOTTIME = 7


@pytest.fixture
def start(tmp_path):
    started = []

    def start():
        started.append(subprocess.Popen(["sleep", "600"], cwd=tmp_path))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def wait_for_next_tick():
    def tick():
        return time.clock_gettime_ns(BOOTTIME) * os.sysconf("SC_CLK_TCK") // 10**9

    first = tick()
    while tick() == first:
        time.sleep(0.001)


@pytest.mark.parametrize("suspended_seconds", [0, 60])
def test_only_processes_that_started_after_the_step_are_killed(tmp_path, monkeypatch, start, suspended_seconds):
    real = time.clock_gettime_ns

    def clock_ns(clock):
        return real(clock) - (suspended_seconds * 10**9 if clock == time.CLOCK_MONOTONIC else 0)

    # conda's Python lacks this name.
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    monkeypatch.setattr(time, "clock_gettime_ns", clock_ns)
    monkeypatch.setattr(time, "clock_gettime", lambda clock: clock_ns(clock) / 1e9)

    earlier = start()
    wait_for_next_tick()
    step_began = children.ticks()
    leftover = start()
    children.wait_for_children(tmp_path, children.this_process(), step_began, end=True)

    assert leftover.wait(10) == -signal.SIGKILL
    assert earlier.poll() is None
