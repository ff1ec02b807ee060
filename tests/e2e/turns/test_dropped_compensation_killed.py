"""A turn whose rejection would drop its compensation stays open through ``kill -9``, until a deploy fixes it."""

import signal
import subprocess
import sys

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT


def run(folder, release):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tests.support.programs.declined_booking", release]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_corrected_code_gives_the_seats_back_without_an_operator(tmp_path):
    mistaken = run(tmp_path, "send")
    assert mistaken.returncode == -signal.SIGKILL, mistaken.stderr

    corrected = run(tmp_path, "call")
    assert corrected.stdout == "declined 10\n", corrected.stderr
