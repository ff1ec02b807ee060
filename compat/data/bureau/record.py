"""Records a new release's data fixture by running its sample program `bureau.py`.

Each workflow runs twice: as `saved` before the last epoch, and as `logged` after it.
"""

import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from compat.data.bureau.driver import Bureau
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.waiting import until

FIXTURES = ("bureau-folder.killed",)

IDLE_SECONDS = 6
"""Longer than a waiting turn stays in memory."""

START_SECONDS = 8
"""Longer than the epoch takes that a start asks for."""

DEADLINE_SECONDS = 180
"""The program's `SOON`: the timeout of `offer`, and the backoff of `caller`."""


def _start_workflows(bureau: Bureau, name: str) -> None:
    """Run one workflow of each kind up to its wait or its failure."""
    for kind in ("saga", "detour", "offer", "caller", "parent", "payroll"):
        agent = f"{kind}/{name}"
        assert bureau.request("start", agent) == agent
    effects = {f"ring {name}", f"ship {name}-done", *(f"waits {kind}/{name}" for kind in ("detour", "offer", "parent"))}
    assert until(lambda: effects <= set(bureau.effects)), bureau.logs()
    assert until(lambda: f"payroll/{name}" in bureau.questions()), bureau.logs()
    assert until(lambda: f"saga/{name}" in bureau.failed_agents()), bureau.logs()
    # The detour passes over this message, and the child has already ended.
    for agent in (f"detour/{name}", f"child/{name}-done"):
        assert bureau.approve_as("clerk", agent) is False


def _run_workload(bureau: Bureau) -> dict[str, Any]:
    """Run the program twice, and kill the second run. Return the values that `check.py` expects."""
    bureau.world.mkdir()
    for switch in ("broken", "sleepy"):
        (bureau.world / switch).touch()
    bureau.start()
    bureau.cli("policy", "set", "--kind", "manual", "--pause", "0s", "--keep-last", 3, "--keep-history", TEN_YEARS)
    _start_workflows(bureau, "saved")
    time.sleep(IDLE_SECONDS)
    savepoint = bureau.epoch("--name", "golden")["epoch"]
    bureau.stop()

    # An agent that falls asleep asks for an epoch, so none may do that from here on.
    (bureau.world / "sleepy").unlink()
    bureau.start()
    time.sleep(START_SECONDS)
    _start_workflows(bureau, "logged")
    incarnation = bureau.cli("status")["incarnation"]
    questions = bureau.questions()
    last_epoch = bureau.cli("epoch", "state", "latest", "--offline")
    bureau.stop(signal.SIGKILL)

    assert "logged" not in str(last_epoch), "an epoch has what only the log should have"
    assert len(set(bureau.effects)) == len(bureau.effects), "a step ran twice; record on a less busy machine"
    return {
        "savepoint": savepoint,
        "incarnation": incarnation,
        "questions": questions,
        "bank": bureau.effects,
        "due_at": time.time() + DEADLINE_SECONDS,
    }


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary:
        root = Path(temporary)
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Bureau(root / "bureau", Path(shutil.copy(target / "bureau.py", root)), "turn") as bureau:
            expected = _run_workload(bureau)
        write_fixture(target, name, [root / "bureau", root / "world"], expected)
