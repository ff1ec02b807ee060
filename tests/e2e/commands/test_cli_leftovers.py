"""What a killed program leaves behind, as an operator's commands show it: on its folder, and after its restart."""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)  # each command is a process

PROGRAM = """
import asyncio, sys
from cleancut import Agent, Context, Participant, Say, handler

async def pay() -> None:
    print("paying", flush=True)
    await asyncio.Event().wait()

class Account(Agent, kind="account"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "renew":
            ctx.after("30d", say, key="renewal", task=True, labels=ctx.labels)
        elif say.text == "pay":
            await ctx.step(pay)

async def main() -> None:
    async with Participant(hosts=[Account], folder="data") as participant:
        team = participant.client
        await team.call("account/ann", Say("renew"), token="renew", labels={"tenant": "north"})
        await team.ingest("account/bob", Say("pay"), token="pay")
        await team.ingest("account/bob", Say("read"), token="behind")
        print("ready", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""

APPROVALS = """
import asyncio
from cleancut import Agent, Context, Participant, Say, WorkflowContext, handler, workflow

class Desk(Agent, kind="desk"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.ask("Approve?")

@workflow
async def purchase(ctx: WorkflowContext) -> None:
    await ctx.ask("Approve?")

async def main() -> None:
    async with Participant(hosts=[Desk, purchase], folder="data") as participant:
        await participant.client.ingest("desk/1", Say("go"), token="job")
        await participant.client.start(purchase, "1")
        print("ready", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


def start(folder, *arguments, **options):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
    return subprocess.Popen(
        [sys.executable, "-B", *arguments], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, **options
    )


@contextmanager
def killed_afterwards(folder, source, *awaited_lines):
    (folder / "app.py").write_text(source)
    with (folder / "log").open("w") as log, start(folder, "app.py", stderr=log) as program:
        try:
            assert {program.stdout.readline().strip() for _ in awaited_lines} == set(awaited_lines)
            yield
        finally:
            program.kill()


def command(folder, line):
    with start(folder, "-m", "cleancut", *line.split(), "--dir=data", stderr=subprocess.STDOUT) as process:
        return process.stdout.read()


def test_a_task_behind_a_step_in_doubt_and_a_surviving_timer_are_named(tmp_path):
    reason = "account/bob has a parked turn"
    with killed_afterwards(tmp_path, PROGRAM, "paying", "ready"):
        pass
    assert reason in command(tmp_path, "task list")

    with killed_afterwards(tmp_path, PROGRAM, "ready"):
        block_until(lambda: reason in command(tmp_path, "task list"))
        assert "task behind: queued" in command(tmp_path, "task status behind")
        cancelled = command(tmp_path, "task cancel --label=tenant=north --yes")
        assert "left the timer Say (renewal) of account/ann" in cancelled


def test_turns_that_end_without_their_questions_leave_none_open(tmp_path):
    def listed():
        return [row["token"] for row in json.loads(command(tmp_path, "questions list --json"))["questions"]]

    with killed_afterwards(tmp_path, APPROVALS, "ready"):
        block_until(lambda: len(listed()) == 2)
        tokens = listed()

    with killed_afterwards(tmp_path, APPROVALS.replace('await ctx.ask("Approve?")', "pass"), "ready"):
        block_until(lambda: len(json.loads(command(tmp_path, "turns list --json"))["turns"]) == 2)
        command(tmp_path, "turns accept --all --yes")
        block_until(lambda: not listed())
        for token in tokens:
            assert "was withdrawn: its turn has ended" in command(tmp_path, f"questions answer {token} false")
        for agent in ("desk/1", "purchase/1"):
            assert "question 'Approve?' skipped" in command(tmp_path, f"agent history {agent}")
    assert (tmp_path / "log").read_text().count("has skipped 1 of the questions") == 2
    assert "Approve?" not in command(tmp_path, "questions list")
