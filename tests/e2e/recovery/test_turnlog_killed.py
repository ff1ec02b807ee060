"""Processes die while they log turns, and one only sleeps.

Every turn that was acknowledged is in the log (I17, I22).
"""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from participant.runtime.execution.turn_log.file import TurnLogFile
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import LogFiles
from tests.support.fakes.turnlog_world import World

SCRIPT = Path(__file__).parents[1] / "programs/turnlog_process.py"
ROOT = Path(__file__).parents[3]
POINTS = ["log.before_append", "log.before_sync", "log.after_sync", "log.before_rotate", "log.after_rotate"]


def started(folder: Path, session: int, **environment: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, str(SCRIPT), str(folder), str(session)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def acknowledged_after(process: subprocess.Popen[str], count: int) -> int:
    """Wait until the process has acknowledged this many times. Returns the last durable number."""
    assert process.stdout is not None
    number = 0
    for _ in range(count):
        line = process.stdout.readline().strip()
        assert line, process.stderr.read() if process.stderr else ""
        number = int(line)
    return number


def recovered(folder: Path) -> tuple[int, int]:
    """Number of the last record, and turns; the agent's state is what so many turns make."""
    world = World(logged=False)
    log = Log(LogFiles(LocalFolder(folder, "p1").files("log"), None))
    log.home.open()
    logger = TurnLogFile(log.turns)
    found = logger.recover(world.hosts, now=0)
    worker: Any = world.hosts["worker/a"].agent  # type: ignore[index]
    assert worker.count == found.turns
    assert len(worker.items) == 5 * found.turns
    return log.turns.extent.next - 1, found.turns


@pytest.mark.thorough
def test_acknowledged_records_survive_repeated_sigkill(tmp_path: Path):
    before = 0
    for session in range(1, 4):
        process = started(tmp_path, session)
        acknowledged = acknowledged_after(process, 40 * session)
        process.kill()
        rest = process.communicate()[0].split()
        last = int(rest[-1]) if rest else acknowledged
        position, turns = recovered(tmp_path)
        assert position >= last > before
        # One record for each life, one for each turn.
        assert turns == position - session
        before = position
    assert len(list((tmp_path / "p1" / "log").iterdir())) > 3, "it has continued in new segments meanwhile"


@pytest.mark.thorough(but=["log.after_rotate"])
@pytest.mark.parametrize("point", POINTS)
def test_a_death_at_any_point_of_a_write_loses_nothing_acknowledged(tmp_path: Path, point: str):
    process = started(tmp_path, 1, CLEANCUT_ALLOW_FAILPOINTS="1", CLEANCUT_FAILPOINTS=f"{point}=exit@2")
    out, err = process.communicate(timeout=50)
    assert process.returncode == 137, err
    numbers = [int(line) for line in out.split()]
    position, turns = recovered(tmp_path)
    assert position >= (numbers[-1] if numbers else 0)
    assert turns >= position - 1
    process = started(tmp_path, 2)
    last = acknowledged_after(process, 5)
    process.kill()
    process.communicate()
    assert recovered(tmp_path)[0] >= last


@pytest.mark.thorough
def test_paused_zombie_acknowledges_nothing_and_its_writes_are_ignored(tmp_path: Path):
    """Suspended in the middle; its successor takes the folder over and continues; it wakes up, and is told to stop."""
    twin = started(tmp_path, 1)
    acknowledged_after(twin, 20)
    twin.send_signal(signal.SIGSTOP)
    successor = started(tmp_path, 2)
    acknowledged = acknowledged_after(successor, 20)
    twin.send_signal(signal.SIGCONT)
    lines = twin.communicate(timeout=50)[0].split()
    assert lines[-1] == "FencedError"
    acknowledged = acknowledged_after(successor, 20)
    successor.kill()
    successor.communicate()
    position, turns = recovered(tmp_path)
    assert position >= acknowledged
    assert turns == position - 2
