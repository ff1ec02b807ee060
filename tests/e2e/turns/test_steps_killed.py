"""Real processes that die at each named point of a step, and one that only sleeps (A3, A8)."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers.redis_server import RedisServer

SCRIPT = Path(__file__).parents[1] / "programs/step_process.py"
ROOT = Path(__file__).parents[3]
DEATHS = [
    ("effect.before_claim", "nothing"),
    ("log.before_sync", "nothing"),
    ("effect.before_record", "nothing"),
    *((point, mode) for point in ("effect.claimed", "effect.called") for mode in ("token", "resolve", "nothing")),
    ("effect.recorded", "nothing"),
]
DOUBTFUL = {"log.before_sync": 0, "effect.claimed": 0, "effect.called": 1, "effect.before_record": 1}
"""Where nobody can tell: charges made by then."""


def started(folder: Path, mode: str, ledger: str, **environment: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, str(SCRIPT), str(folder), mode, ledger],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def outcome(process: subprocess.Popen[str]) -> dict[str, Any]:
    out, err = process.communicate(timeout=50)
    assert process.returncode == 0, err
    found = json.loads(out.strip().splitlines()[-1])
    assert isinstance(found, dict)
    return found


def dies(folder: Path, mode: str, ledger: str, point: str) -> None:
    process = started(folder, mode, ledger, CLEANCUT_ALLOW_FAILPOINTS="1", CLEANCUT_FAILPOINTS=f"{point}=exit")
    _, err = process.communicate(timeout=50)
    assert process.returncode == 137, err
    assert f"failpoint {point}: exit" in err


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    folder = tmp_path / "redis"
    folder.mkdir()
    server = RedisServer(folder)
    server.start()
    yield server
    server.stop()


@pytest.mark.thorough(but=["effect.claimed-nothing", "effect.called-token", "effect.called-resolve"])
@pytest.mark.parametrize(("point", "mode"), DEATHS)
def test_a_process_that_dies_in_a_step_charges_once_or_asks(tmp_path: Path, point: str, mode: str):
    """A3: before the claim is durable, after it, after the call, after the result. Never 2, never silent."""
    dies(tmp_path, mode, "local", point)
    found = outcome(started(tmp_path, mode, "local"))
    if mode == "nothing" and point in DOUBTFUL:
        # A claim that was written and not synced outlives the process, if not its power.
        expected = {"receipt": "", "parked": ["in-doubt"], "charges": DOUBTFUL[point]}
        assert found == expected
        assert outcome(started(tmp_path, mode, "local")) == expected, "and so it stays"
        return
    assert found["charges"] == 1
    assert found["receipt"].startswith("receipt ")
    assert found["parked"] == []


@pytest.mark.thorough(but=["effect.called"])
@pytest.mark.parametrize("point", ["effect.claimed", "effect.called"])
def test_a_crash_in_a_step_charges_once_or_asks_with_a_redis_ledger(tmp_path: Path, server: RedisServer, point: str):
    dies(tmp_path, "resolve", server.url, point)
    server.kill()
    server.start()
    found = outcome(started(tmp_path, "resolve", server.url))
    assert found["charges"] == 1
    assert found["parked"] == []


@pytest.mark.parametrize("backend", ["local", "redis"])
def test_a_refused_connection_after_a_kill_does_not_say_that_nothing_was_charged(
    tmp_path: Path, backend: str, request: pytest.FixtureRequest
):
    ledger = request.getfixturevalue("server").url if backend == "redis" else "local"
    hangs = tmp_path / "hangs"
    hangs.touch()
    with started(tmp_path, "token", ledger, BANK_HANGS=str(hangs)) as first:
        try:
            assert first.stdout is not None
            assert first.stdout.readline() == "charged\n"
        finally:
            first.kill()
    found = outcome(started(tmp_path, "token", ledger, BANK_REFUSES="1"))
    assert found == {"receipt": "ConnectionError", "parked": [], "charges": 1}


def test_the_frozen_zombie_is_refused_and_ends_with_a_clear_error(tmp_path: Path):
    """A8: suspended inside a step; its successor finds out what became of it and continues; the twin wakes up."""
    hangs = tmp_path / "hangs"
    hangs.touch()
    with started(tmp_path, "resolve", "local", BANK_HANGS=str(hangs)) as twin:
        try:
            assert twin.stdout is not None
            assert twin.stdout.readline() == "charged\n"
            twin.send_signal(signal.SIGSTOP)
            successor = outcome(started(tmp_path, "resolve", "local"))
            assert successor["charges"] == 1
            assert successor["receipt"].startswith("receipt ")
            hangs.unlink()
            twin.send_signal(signal.SIGCONT)
            found = outcome(twin)
            assert found["ended"] == "FencedError"
            assert "must stop" in found["reason"]
            assert found["charges"] == 1
        finally:
            twin.kill()  # else a failure above leaves it suspended, and a later test is blamed for it
    assert outcome(started(tmp_path, "resolve", "local")) == successor
