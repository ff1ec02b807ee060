"""A program with ``folder=`` is killed in the middle of its calls."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, signal, sys
from dataclasses import dataclass
from participant import Agent, Participant, handler, value

@dataclass
class Next:
    pass

class Counter(Agent):
    count = value(int, default=0)

    @handler
    async def on_next(self, ctx, message: Next) -> str:
        self.count += 1
        if self.count == 4:
            await ctx.step(lambda: None, name="wait for the disk", idempotent=True)
        if self.count == int(sys.argv[2]):
            os.kill(os.getpid(), signal.SIGKILL)
        return f"{self.count}:{os.getpid()}"

class Front(Agent):
    @handler
    async def on_next(self, ctx, message: Next) -> list[str]:
        return [await ctx.call("counter/a", message) for _ in range(2)]

async def main():
    async with Participant(Front("a"), Counter("a"), folder="shop", durability=sys.argv[1]) as shop:
        for token in "abc":
            print(*await shop.call("front/a", Next(), token=token), flush=True)

asyncio.run(main())
"""


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_calls_run_once_and_keep_their_replies_across_a_kill(tmp_path, durability):
    def run(dies_at):
        command = [sys.executable, "-c", PROGRAM, durability, str(dies_at)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == (-signal.SIGKILL if dies_at else 0), done.stderr
        return done.stdout.split()

    before = run(4)
    after = run(0)
    assert before == after[:2]
    assert [line.partition(":")[0] for line in after] == list("123456")
