"""All processes of a cluster get SIGTERM at once, as when a machine shuts down."""

import asyncio
import signal
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from participant import Agent, Participant
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import block_until


class Slow(Agent, kind="slow"):
    async def on_start(self, ctx):
        await ctx.step(work, sys.argv[1])


async def work(folder: str) -> None:
    """Runs until the test lets it end."""
    print("working", flush=True)
    while not Path(folder, "done").exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)


def join(cluster, name):
    cluster.run(
        name, [sys.executable, "-m", "tests.e2e.cluster.test_shutdown", str(cluster.folder), name], until="working"
    )


def log(cluster, name):
    return (cluster.folder / f"{name}.log").read_text()


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 3])
def test_coordinators_wait_until_the_participants_have_left_gracefully(tmp_path, count):
    coordinators = [f"c{number + 1}" for number in range(count)]
    with closing(CliCluster(tmp_path / "shop", count)) as cluster:
        for name in coordinators:
            cluster.start(name)
        join(cluster, "a")
        join(cluster, "b")
        for child in cluster.running.values():
            child.terminate()
        block_until(lambda: all("waiting for a, b to leave" in log(cluster, name) for name in coordinators), seconds=15)
        (cluster.folder / "done").touch()
        for child in cluster.running.values():
            child.wait(15)
        assert {name: cluster.end(name) for name in list(cluster.running)} == dict.fromkeys(
            [*coordinators, "a", "b"], 0
        )


def test_shutdown_does_not_wait_for_processes_that_keep_running_or_have_exited(tmp_path):
    with closing(CliCluster(tmp_path / "shop", 1)) as cluster:
        (cluster.folder / "done").touch()
        cluster.start("c1")
        join(cluster, "a")
        began = time.monotonic()
        assert cluster.end("c1") == 0
        assert "to leave before shutting down" not in log(cluster, "c1")
        assert cluster.end("a", signal.SIGTERM) == 1
        assert time.monotonic() - began < 15
        assert "a has not left, since no coordinator answers" in log(cluster, "a")


if __name__ == "__main__":
    asyncio.run(Participant(Slow(sys.argv[2]), folder=sys.argv[1], id=sys.argv[2]).run())
