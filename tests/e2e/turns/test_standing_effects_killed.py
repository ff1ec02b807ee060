"""A wallet that is cancelled during its payment never pays the same money again, also through ``kill -9``."""

import signal
import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT


@pytest.mark.parametrize(
    ("stage", "second_purchase"), [("book_and_die", "too dear"), ("stop_and_die", "[check: standing-side-effect]")]
)
def test_a_second_purchase_does_not_spend_the_money_of_a_cancelled_one(tmp_path, stage, second_purchase):
    def run(stage):
        command = [sys.executable, "-m", "tests.support.programs.stopped_wallet", stage]
        environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    killed = run(stage)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    restarted = run("buy_again")
    assert second_purchase in restarted.stdout, restarted.stderr
    assert (tmp_path / "bank").read_text().split() == ["100"]
