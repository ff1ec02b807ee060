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
            for question in (await run.status()).questions:
                await team.answer(question.token, True)
            await asyncio.sleep(0.05)
        if sys.argv[1] == "finish":
            await team.ingest("job/7", Paid())
            await run.result(30)

if __name__ == "__main__":
    asyncio.run(main())
"""
HARMLESS = {"Order?": "Order now?", "sleep(0.01)": "sleep(99)", "timeout=0.02": "timeout=99", "(0.03)": "(99)"}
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

    refused = check(tmp_path, REMOVED_TIMEOUT)
    assert refused.returncode != 0
    assert "before it reaches the wait that was open" in refused.stdout
    assert "never awaited" not in refused.stdout + refused.stderr
    held = run(tmp_path, REMOVED_TIMEOUT, "app.py", "wait")
    assert held.stdout == ""
    assert "is waiting for compatible code" in held.stderr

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


@pytest.mark.thorough
def test_release_0_6_finishes_a_workflow_of_this_code(tmp_path, release_0_6):
    assert run(tmp_path, {}, "app.py", "wait").stdout == "warn\n"
    assert run(tmp_path, {}, "app.py", "finish", release=release_0_6).stdout == "close\nnotify\n"


ORDER = """
import asyncio, sys
from cleancut import Participant, WorkflowContext, workflow

def act(what: str, token: str) -> None:
    print(what)

@workflow
async def order(ctx: WorkflowContext) -> None:
    cents = 50
    if await ctx.ask(f"Pay {cents}?", answer=bool, intent=cents):
        await ctx.step(act, f"paid {cents}", name="pay", intent=cents)

async def main(verb: str, text: str) -> None:
    async with Participant(hosts=[order], folder="data") as participant:
        run = await participant.client.start(order, "7")
        while not participant.parked and not (status := await run.status()).finished:
            for question in status.questions:
                if question.question == text:
                    if verb == "await":
                        return
                    print("approved", text)
                    await participant.client.answer(question.token, True)
            await asyncio.sleep(0.05)
        print("parked" if participant.parked else "finished")

asyncio.run(main(*sys.argv[1:]))
"""
NEW_PRICE = {
    "cents = 50": """cents = 50
    if ctx.patched("price"):
        cents = 60
        await ctx.step(act, "mailed", name="mail")"""
}


@pytest.mark.thorough
def test_patched_code_asks_again_after_release_0_6_has_run_on_a_reverted_turn(tmp_path, release_0_6):
    def deploy(edits, *arguments, release=ROOT):
        ended = run(tmp_path, edits, "app.py", *arguments, release=release, source=ORDER)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.splitlines()

    assert deploy(NEW_PRICE, "await", "Pay 60?") == ["mailed"]
    assert deploy({}, "approve", "Pay 50?") == ["approved Pay 50?", "parked"]
    assert deploy(NEW_PRICE, "approve", "Pay 60?", release=release_0_6) == ["parked"]
    assert deploy(NEW_PRICE, "approve", "Pay 60?") == ["approved Pay 60?", "paid 60", "finished"]
