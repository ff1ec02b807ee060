"""A caught lost answer is repeated through ``kill -9``, and no call then passes the payment."""

import signal
import subprocess
import sys

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT


def run(folder, mode):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tests.support.programs.crossing_bills", mode]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_the_payment_is_booked_once_and_only_the_other_turn_gives_way(tmp_path):
    killed = run(tmp_path, "crash")
    assert killed.returncode == -signal.SIGKILL, killed.stderr

    restarted = run(tmp_path, "finish")
    assert restarted.stdout == "['paid', 'bill'] ['share', 'bill']\n", restarted.stderr
    assert len(list(tmp_path.glob("paid-*"))) == 1
