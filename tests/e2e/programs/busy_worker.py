"""A worker whose agents count their messages, and stay busy on request. Its arguments are ``SETTING=VALUE``."""

import asyncio
import sys

from cleancut import Agent, Context, Participant, Say, handler, value

SETTINGS = {}


class Clerk(Agent, kind="clerk"):
    calls = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        if say.text == "work":
            await asyncio.sleep(0.4)
            ctx.after(0.6, say)
        else:
            self.calls += 1
        return f"{SETTINGS['id']} {self.calls}"


async def main():
    async with Participant(hosts=[Clerk], durability="turn", **SETTINGS) as team:
        await team.wait_member()
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    SETTINGS.update(argument.split("=", 1) for argument in sys.argv[1:])
    asyncio.run(main())
