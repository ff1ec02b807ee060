"""A worker that earlier releases can run too. It pays once a file exists. Its arguments are ``SETTING=VALUE``."""

import asyncio
import sys
import time
from pathlib import Path

from cleancut import Agent, Context, Participant, Say, handler, value


def pay() -> None:
    with Path("payments").open("a") as payments:
        payments.write("paid\n")
    while not Path("bank-answers").exists():
        time.sleep(0.05)


class Order(Agent, kind="order"):
    paid = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> int:
        if say.text == "pay":
            await ctx.step(pay)
            self.paid += 1
        return self.paid


async def main(settings):
    await Participant(hosts=[Order], durability="turn", **settings).run()


if __name__ == "__main__":
    asyncio.run(main(dict(argument.split("=", 1) for argument in sys.argv[1:])))
