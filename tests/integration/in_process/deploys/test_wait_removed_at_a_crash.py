"""An earlier release dies in the second step after a pause, and the code that adopts its turn lacks that pause.

Only the effect ledger knows of the two steps then, and it lists the unfinished one first.
"""

import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT

PROGRAM = """
import asyncio, os, time
from contextlib import nullcontext, suppress
from cleancut import Participant, Say, WorkflowContext, workflow
from tests.support.old_turns import as_earlier_release

async def wait(ctx, seconds):
    with suppress(TimeoutError):
        await {wait}

async def charge(*, token): ...

async def ship(*, token):
    if os.environ.get("DIES"):
        os._exit(0)

@workflow
async def order(ctx: WorkflowContext) -> None:
    {pause}
    await ctx.step(charge, idempotent=True)
    await ctx.step(ship, idempotent=True)
    began = time.monotonic()
    await wait(ctx, 1)
    print(time.monotonic() - began)

async def main():
    async with Participant(hosts=[order], folder="data") as participant:
        handle = await participant.client.start(order, "1")
        await handle.result()

with as_earlier_release() if os.environ.get("DIES") else nullcontext():
    asyncio.run(main())
"""


@pytest.mark.parametrize("wait", ["ctx.sleep(seconds)", "ctx.receive(Say, timeout=seconds)"])
def test_the_next_wait_lasts_its_whole_length(tmp_path, wait):
    def run(pause, **variables):
        (tmp_path / "shop.py").write_text(PROGRAM.format(wait=wait, pause=pause))
        return subprocess.check_output([sys.executable, "shop.py"], cwd=tmp_path, env=ENVIRONMENT | variables)

    assert run("await wait(ctx, 0.2)", DIES="1") == b""
    assert float(run("")) > 0.95
