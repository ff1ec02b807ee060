"""A program with ``folder=`` whose agents fall asleep at once. It calls the agent that each line of its input names."""

import asyncio
import json
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Say:
    text: str


class Chat(Agent, kind="chat"):
    said = value(list[str], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> list[str]:
        self.said.append(say.text)
        if say.text == "bye":
            ctx.forget()
        elif say.text == "remind":
            ctx.after(3, Say("due"))
        return self.said


class Desk(Agent, kind="desk"):
    pass


async def main():
    async with Participant(Desk("main"), hosts=[Chat], folder="shop", durability=sys.argv[1], idle_after=0.05) as shop:
        while line := await asyncio.to_thread(sys.stdin.readline):
            text, *names = line.split()
            replies = await asyncio.gather(*(shop.call(f"chat/{name}", Say(text)) for name in names))
            print(json.dumps(replies), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
