"""A real process with a loop of commits, sub-agents and threads is killed at the end of some of its steps."""

import subprocess
import sys

PROGRAM = """
import asyncio, os, sys
from dataclasses import dataclass
from pathlib import Path
from cleancut import Agent, Context, Participant, current, handler, value

folder, deadly = Path(sys.argv[1]), sys.argv[2]

@dataclass
class Go:
    pass

def book(what: str, *, token: str) -> str:
    file = folder / "booked" / token
    file.write_text(what)
    if what == deadly:
        os.kill(os.getpid(), 9)
    return what

def tool(what: str) -> str:
    ctx = current().blocking
    return ctx.step(book, f"{what}1", idempotent=True) + ctx.step(book, f"{what}2", idempotent=True)

class Looper(Agent, kind="looper"):
    lines = value(list[str], default=[])

    @handler
    async def on_go(self, ctx: Context, go: Go) -> list[str]:
        lines = self.lines
        assert ctx.committed == len(lines)
        while (at := len(lines)) < 10:
            both = ctx.step(tool, f"{at}a", idempotent=True), asyncio.to_thread(tool, f"{at}b")
            lines.append(" ".join(await asyncio.gather(*both)))
            await ctx.commit()
        return lines

async def main():
    async with Participant(Looper("l"), folder=folder / "data") as host:
        print(*await host.call("looper/l", Go(), token="go"), sep="\\n")

asyncio.run(main())
"""


def test_each_step_keeps_its_token_and_the_caller_gets_the_reply(tmp_path):
    (tmp_path / "booked").mkdir()
    (tmp_path / "program.py").write_text(PROGRAM)
    ends = [
        subprocess.run(
            [sys.executable, tmp_path / "program.py", tmp_path, deadly],
            capture_output=True,
            text=True,
            check=False,
            timeout=50,
        )
        for deadly in ("3a2", "6b2", "")
    ]
    assert [process.returncode for process in ends] == [-9, -9, 0], ends[-1].stderr
    assert ends[-1].stdout.splitlines() == [f"{at}a1{at}a2 {at}b1{at}b2" for at in range(10)]
    booked = [file.read_text() for file in (tmp_path / "booked").iterdir()]
    assert len(booked) == len(set(booked)) == 40
