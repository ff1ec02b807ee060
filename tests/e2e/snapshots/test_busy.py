"""Busy is not dead: real processes whose event loop is held for longer than their lease."""

import fcntl
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from participant.runtime.network.connection.watchdog import GIL_HELD, is_stopped
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(180)

NAMED = "Worker.on_hold holds the event loop"
LONGER_THAN_A_LEASE = 3.5


@pytest.fixture
def cluster(tmp_path):
    cluster = CliCluster(tmp_path / "c", 1, "--https")
    try:
        cluster.start("c1")
        block_until(lambda: cluster.cleancut("policy", "set", "--silence-timeout", "3s").returncode == 0)
        cluster.run(
            "busy", [sys.executable, "-m", "tests.e2e.programs.busy_process", str(cluster.folder)], until="member"
        )
        yield cluster
    finally:
        cluster.close()


@contextmanager
def held(cluster, how):
    with (cluster.folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        print("held", file=lock, flush=True)
        (cluster.folder / f"hold.{how}").touch()
        yield
        lock.truncate(0)


def alerts(cluster):
    found = cluster.document("status")["alerts"]
    return found and [(row["agent"], row["detail"]) for row in found["listed"]]


def log(cluster, name):
    return (cluster.folder / f"{name}.log").read_text()


def commit(cluster):
    block_until(lambda: cluster.cleancut("epoch", "trigger").returncode == 0)
    return cluster.document("epoch", "state", "latest", "worker/a")["fields"]["done"]


@pytest.mark.thorough
def test_a_call_that_holds_the_gil_keeps_its_session_over_a_change_of_leader(cluster):
    with held(cluster, "gil"):
        block_until(lambda: alerts(cluster) == [(None, GIL_HELD)])
        time.sleep(LONGER_THAN_A_LEASE)
        cluster.end("c1", signal.SIGKILL)
        cluster.start("c1")
        block_until(lambda: alerts(cluster) == [(None, GIL_HELD)])
    assert commit(cluster) == ["gil"]
    assert f"agent worker/a: {NAMED}" in log(cluster, "busy")
    block_until(lambda: alerts(cluster) == [])


def test_short_blocks_let_epochs_commit_a_long_one_is_reported_and_a_frozen_process_is_lost(cluster):
    with held(cluster, "short"):
        block_until(lambda: alerts(cluster) == [("worker/a", NAMED)])
        assert commit(cluster) == []
    process = cluster.running["busy"]
    with held(cluster, "long"):
        block_until(lambda: alerts(cluster) == [("worker/a", NAMED)])
        time.sleep(LONGER_THAN_A_LEASE)
        assert NAMED in cluster.cleancut("status").stdout
        assert "participant-lost" not in log(cluster, "c1")
        process.send_signal(signal.SIGSTOP)
        block_until(lambda: "participant-lost" in log(cluster, "c1"))
    (watchdog,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    cluster.end("busy", signal.SIGKILL)
    block_until(lambda: is_stopped(int(watchdog)))
