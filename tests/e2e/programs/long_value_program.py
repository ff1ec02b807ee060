"""A program with ``folder=`` whose agent has a long history inside a dataclass.

Each line of its input adds so many entries.
"""

import asyncio
import json
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Add:
    count: int


@dataclass
class History:
    turns: int
    said: list[dict[str, str]]


class Chat(Agent, kind="chat"):
    history = value(History, default=History(0, []))

    @handler
    def on_add(self, ctx: Context, add: Add) -> tuple[int, int, str]:
        history = self.history
        history.turns += 1
        history.said += [{"role": "user", "text": f"{n}" * 100} for n in range(add.count)]
        history.said[500]["role"] += "!"
        return history.turns, len(history.said), history.said[500]["role"]


async def main():
    async with Participant(Chat("main"), folder="shop") as shop:
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await shop.call("chat/main", Add(int(line)))), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
