"""A saga keeps its attempts, its child's cancellation, its final error and its compensations through ``kill -9``."""

import signal
import subprocess
import sys

import pytest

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


def test_a_block_that_is_cancelled_as_a_dead_letter_is_only_compensated_after_a_kill(tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    cancelled = run("tests.support.programs.cancelled_saga_program", "cancel")
    assert cancelled.returncode == -signal.SIGKILL, cancelled.stderr
    retried = run("tests.support.programs.cancelled_saga_program", "retry")
    assert retried.stdout == "0 retried; cancelled\n", retried.stderr
    assert (tmp_path / "book").read_text().splitlines() == ["seats", "undo seats"]


@pytest.mark.thorough(but=["handler"])
@pytest.mark.parametrize("form", ["workflow", "handler"])
def test_a_block_that_is_killed_in_each_compensation_makes_each_once_and_in_order(tmp_path, form):
    def run(*arguments):
        environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    for expected in (-signal.SIGKILL, -signal.SIGKILL, -signal.SIGKILL, 0):
        done = run("tests.support.programs.saga_block_program", form)
        assert done.returncode == expected, done.stderr
    requests = [line.partition(":")[0] for line in (tmp_path / "book").read_text().splitlines()]
    assert requests == ["order", "pay", "undo pay", "undo order", "undo reserve"]
    assert done.stdout == "the request could not be completed, and was undone\nreserved: 0\n"
    shown = run("cleancut", "task", "show", "purchase/7" if form == "workflow" else "7", "--dir", "data").stdout
    assert "saga compensated do, do, Reserve to budget/it; cause: StepFailed: no such address" in shown
