"""Reports the test files that use the most CPU. The suite is CPU-bound, so optimize these first.

Enable it with ``pytest --costs N``. A test is charged the CPU time that its process and all descendants use while it
runs. A child that outlives its parent is not counted.
"""

import contextlib
import os
from collections import Counter
from pathlib import Path

import pytest

TICKS = os.sysconf("SC_CLK_TCK")


def cpu_seconds():
    return sum(os.times()[:4]) + seconds_below(os.getpid())


def seconds_below(parent):
    """Return the CPU seconds of running descendants, such as a server that several tests share. Linux only."""
    seconds = 0.0
    with contextlib.suppress(OSError):  # a process or thread has just ended
        for listed in Path(f"/proc/{parent}/task").glob("*/children"):
            for child in listed.read_text().split():
                # Its own times, and those of the children that it has waited for.
                ticks = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[11:15]
                seconds += sum(map(int, ticks)) / TICKS + seconds_below(child)
    return seconds


class Costs:
    def __init__(self, files):
        self.files = files
        self.seconds = Counter()
        self.tests = Counter()
        self.counted = 0.0

    def pytest_collection_finish(self):
        self.counted = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when != "setup":
            before = self.counted
            self.counted = cpu_seconds()
            # The sum shrinks when a teardown kills a tree of processes. A worker sends the figure along with the
            # report.
            report.cpu_seconds = max(0.0, self.counted - before)
        return report

    def pytest_runtest_logreport(self, report):
        file = report.nodeid.partition("::")[0]
        self.seconds[file] += getattr(report, "cpu_seconds", 0.0)
        self.tests[file] += report.when == "setup"

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"CPU with children: {self.seconds.total():.0f} s, most in these files")
        for file, seconds in self.seconds.most_common(self.files):
            terminalreporter.line(f"{seconds:7.1f} s {self.tests[file]:5} tests  {file}")
