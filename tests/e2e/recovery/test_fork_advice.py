"""What `epoch fork` tells people to run next works as it is printed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cleancut import Agent, Context, Participant, Say, handler, value
from tests.support.clusters.cli_cluster import ENVIRONMENT
from tests.support.waiting import until

# ruff: noqa: ASYNC220 - starting a process returns at once

SHELL = {**ENVIRONMENT, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


class Counter(Agent, kind="counter"):
    count = value(int, default=0)

    @handler
    def on_say(self, ctx: Context, say: Say) -> int:
        self.count += 1
        return self.count


def shell(command, folder):
    return subprocess.run(command, shell=True, cwd=folder, env=SHELL, capture_output=True, text=True, check=True)


@pytest.mark.timeout(200)
async def test_the_printed_commands_start_a_fork_with_coordinators(tmp_path):
    """The commands that `epoch fork` prints are run in a shell.

    The store's path has a space, to check their quoting.
    """
    async with Participant(hosts=[Counter], folder=tmp_path / "shop") as shop:
        await shop.call("counter/a", Say("one"))
    advice = shell("cleancut epoch fork latest --dir shop --cluster try --store 'my forks'", tmp_path).stderr
    commands = [line.removeprefix("check it:") for line in advice.splitlines() if line.startswith(("check it:", "  "))]
    *preparations, start = commands
    for command in preparations:
        shell(command, tmp_path)
    assert "folder='try'" in advice
    log = tmp_path / "coordinator.log"
    with (
        log.open("w") as output,
        subprocess.Popen(f"exec {start}", shell=True, cwd=tmp_path, env=SHELL, stdout=output) as coordinator,
    ):
        try:
            await until(lambda: "ready" in log.read_text())
            async with Participant(hosts=[Counter], folder=tmp_path / "try", id="w1") as fork:
                await fork.wait_member()
                assert await fork.call("counter/a", Say("two")) == 2
        finally:
            coordinator.kill()
