"""Says which files have used the most CPU. The tests are bound by CPU, so this is the list to cut by.

A test is charged with its own process and with the children that ended during it. So a cluster that several tests share is
charged to the last of them, and a sum for a file is right.
"""

import os
from collections import Counter

import pytest


def cpu_seconds():
    return sum(os.times()[:4])


class Costs:
    def __init__(self, files):
        self.files = files
        self.seconds = Counter()
        self.tests = Counter()
        self.began = 0.0

    def pytest_runtest_logstart(self):
        self.began = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            report.cpu_seconds = cpu_seconds() - self.began  # a worker sends it along with the report
        return report

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            file = report.nodeid.partition("::")[0]
            self.seconds[file] += report.cpu_seconds
            self.tests[file] += 1

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"CPU with children: {self.seconds.total():.0f} s, most in these files")
        for file, seconds in self.seconds.most_common(self.files):
            terminalreporter.line(f"{seconds:7.1f} s {self.tests[file]:5} tests  {file}")
