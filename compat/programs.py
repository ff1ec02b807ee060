"""Runs the frozen programs of a release against this checkout. Each program asserts its own results."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from compat.support.report import Report

TIMEOUT_SECONDS = 400
MISSING_SERVER = 77
"""The exit code of a program that needs a server which is not installed."""


def check_program(report: Report, program: Path) -> None:
    """Run one program, and check that it exits with 0."""
    label = f"{program.parents[1].name}/{program.stem}"
    child = subprocess.Popen(
        [sys.executable, str(program)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )
    try:
        output, _ = child.communicate(timeout=TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        report.fail(label, f"timed out after {TIMEOUT_SECONDS} s")
        return
    finally:
        # Kill the process group, in case the program left child processes behind.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()
    if child.returncode == MISSING_SERVER:
        report.skip(label, output.strip())
    else:
        report.check(child.returncode == 0, f"{label}: exit code {child.returncode}", output[-1500:])
