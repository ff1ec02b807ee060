"""The cleanup of cancelled orders continues although their process restarts at each of its questions."""

import json
import signal
import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.programs.cleanup_program import EFFECTS, ORDERS, STAGES, booked

SETTINGS = {"logged": {}, "sleeping": {"idle_after": 0.05}, "rollback": {"durability": "epoch"}}


@pytest.mark.thorough(but=["kill-logged"])
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("ending", ["kill", "leave"])
def test_each_order_is_refunded_once(tmp_path, ending, settings):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT), "BOOK": str(tmp_path / "book")}
    program = [sys.executable, "-m", "tests.support.programs.cleanup_program", ending, json.dumps(SETTINGS[settings])]
    questions = []
    for stage in STAGES:
        command = [*program, str(stage), *questions]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == (-signal.SIGKILL if ending == "kill" else 0), f"stage {stage}: {done.stderr}"
        questions = done.stdout.split()
    assert booked(tmp_path / "book") == dict.fromkeys(ORDERS, EFFECTS)
