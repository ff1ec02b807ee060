"""The reviewer is a plain agent, which tries code in a folder of its own: `python reviewer.py CLUSTER_FOLDER`."""

import asyncio
import shlex
import subprocess
import sys
from pathlib import Path

from cleancut import Agent, Context, Participant, Say, handler, value, workspace


def shell(command: str, folder: Path) -> str:
    return subprocess.run(["/bin/sh", "-c", command], cwd=folder, capture_output=True, text=True, check=False).stdout


class Reviewer(Agent, kind="reviewer", undo=20):
    files = workspace("./reviewer/{name}", ignore=["__pycache__/"])
    reviews = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        self.reviews += 1
        (self.files / "shop.py").write_text(say.text)
        # The pause stands for a long run of tests, and gives the demo time to kill this process.
        command = f"""printf 'review {self.reviews}: ' >> REVIEWS; sleep 2
            {shlex.quote(sys.executable)} -B -m doctest shop.py 2>&1 && verdict=passed || verdict=failed
            echo $verdict | tee -a REVIEWS"""
        return await ctx.step(shell, command, self.files.path, repeatable=True)


async def main(folder: str) -> None:
    async with Participant(hosts=[Reviewer], id="reviewer", folder=folder) as host:
        await host.wait_member()
        print("the reviewer is ready", flush=True)
        await host.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
