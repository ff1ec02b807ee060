"""A saga keeps its count of attempts, its child's cancellation and its final error through ``kill -9``."""

import signal
import subprocess
import sys

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT


def test_a_killed_saga_compensates_once_and_waits_for_a_confirmation(tmp_path):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tests.support.programs.saga_program"]
    for expected in (-signal.SIGKILL, -signal.SIGKILL, 0):
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == expected, done.stderr
    assert "has acted on its error: cancelled hotel/ann, ran refund()" in done.stderr
    assert (tmp_path / "book").read_text().splitlines() == [
        *("reserve", "remind", "fly", "fly", "fly", "release", "refund"),
        *("retry []", "retry ['--confirm']", "fly", "booked"),
    ]
