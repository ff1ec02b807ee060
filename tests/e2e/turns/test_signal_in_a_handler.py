"""Python runs a signal's handler in the context of whatever it interrupts, which may be a turn."""

import subprocess
import sys

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

PROGRAM = """
import asyncio, signal
from cleancut import Agent, Context, Participant, Say, handler

class Desk(Agent, kind="desk"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0)
        # A run that is postponed at a start does this to all the tasks that it has started.
        for task in list(ctx.run.sequencer.tasks if ctx.run else ()):
            if task is not asyncio.current_task():
                task.cancel()

async def main():
    async with Participant(hosts=[Desk], folder="data") as participant:
        await participant.ingest("desk/ann", Say("hello"))
        await asyncio.Event().wait()

asyncio.run(main())
"""


def test_the_shutdown_is_no_task_of_the_turn_that_sigterm_has_interrupted(tmp_path):
    (tmp_path / "desk.py").write_text(PROGRAM)
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "desk.py"]
    ended = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert ended.returncode == 0, ended.stderr
