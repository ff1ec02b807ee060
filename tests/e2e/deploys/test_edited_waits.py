"""Real processes deploy edited waits: ``cleancut check`` predicts each hold, and an upgrade alone holds nothing."""

import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

pytestmark = pytest.mark.timeout(400)  # each test starts up to five processes

PROGRAM = """
import asyncio, contextlib, sys
from dataclasses import dataclass
from cleancut import Participant, WorkflowContext, workflow

@dataclass
class Signed:
    pass

@dataclass
class Paid:
    pass

reached = []

def act(what: str, token: str) -> None:
    print(what)

@workflow
async def job(ctx: WorkflowContext) -> None:
    await ctx.ask("Order?")
    await ctx.sleep(0.01)
    await ctx.receive(Paid, timeout=0.02)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.03):
            await ctx.receive(Signed)
    await ctx.step(act, "warn", name="warn", idempotent=True)
    reached.append(True)
    await ctx.receive(Paid, timeout="30d")
    notice = ctx.step(act, "notify", name="notify", idempotent=True)
    await asyncio.gather(ctx.step(act, "close", idempotent=True), ctx.sleep(0))
    await notice

hosts = [job]

async def main() -> None:
    async with Participant(hosts=hosts, folder="data") as participant:
        team = participant.client
        run = await team.start(job, "7")
        while not reached:
            if sys.argv[1] == "hold" and await team.blocked_turns(cause="held"):
                return print("held")
            for question in (await run.status()).questions:
                await team.answer(question.token, True)
            await asyncio.sleep(0.05)
        if sys.argv[1] == "finish":
            await team.ingest("job/7", Paid())
            await run.result(30)

if __name__ == "__main__":
    asyncio.run(main())
"""
HARMLESS = {"await ctx.sleep(0.01)": 'await ctx.sleep(99 if ctx.patched("longer") else 0.01)'}
RESIZED = {"sleep(0.01)": "sleep(99)"}
REMOVED_TIMEOUT = {"await ctx.receive(Paid, timeout=0.02)": "pass"}


def run(folder, edits, *arguments, release=ROOT, source=PROGRAM):
    for old, new in edits.items():
        assert old in source
        source = source.replace(old, new)
    (folder / "app.py").write_text(source)
    environment = {**ENVIRONMENT, "PYTHONPATH": str(release)}
    command = [sys.executable, "-B", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=90, check=False)


def check(folder, edits):
    return run(folder, edits, "-m", "cleancut", "check", "--dir", "data", "--app", "app:hosts")


def test_check_agrees_with_each_deploy(tmp_path):
    assert run(tmp_path, {}, "app.py", "wait").stdout == "warn\n"

    for edit in (REMOVED_TIMEOUT, RESIZED):
        refused = check(tmp_path, edit)
        assert refused.returncode != 0
        assert "[check: exact-replay]" in refused.stdout
        assert "never awaited" not in refused.stdout + refused.stderr
        assert run(tmp_path, edit, "app.py", "hold").stdout == "held\n"

    passed = check(tmp_path, HARMLESS)
    assert passed.returncode == 0, passed.stdout
    assert passed.stderr == ""
    assert run(tmp_path, HARMLESS, "app.py", "finish").stdout == "close\nnotify\n"


@pytest.fixture(scope="module")
def release_0_6(tmp_path_factory):
    command = ["git", "archive", "de40adf", "cleancut", "coordinator", "participant", "protocol"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("this checkout does not have release 0.6.0")
    folder = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return folder


OPEN_WAIT = 'await ctx.receive(Paid, timeout="30d")'
EARLIER_EDITS = {
    "reworded and resized": ({}, {"Order?": "Order now?", "sleep(0.01)": "sleep(99)", "timeout=0.02": "timeout=99"}),
    "removed pause": ({}, {"await ctx.sleep(0.01)": "pass"}),
    "replaced open sleep": ({OPEN_WAIT: 'await ctx.sleep("30d")'}, {"Order?": "Order now?"}),
    "replaced open receive": ({OPEN_WAIT: "await ctx.receive(Signed)"}, {"Order?": "Order now?"}),
}


@pytest.mark.thorough
@pytest.mark.parametrize(("first", "second"), EARLIER_EDITS.values(), ids=EARLIER_EDITS)
def test_a_workflow_that_was_edited_under_0_6_finishes_after_the_upgrade(tmp_path, release_0_6, first, second):
    assert run(tmp_path, first, "app.py", "wait", release=release_0_6).stdout == "warn\n"
    assert run(tmp_path, second, "app.py", "wait", release=release_0_6).returncode == 0
    assert run(tmp_path, second, "app.py", "finish").stdout == "close\nnotify\n"
