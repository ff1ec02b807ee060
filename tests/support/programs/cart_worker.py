"""A worker whose carts reserve stock on other workers, and count their orders. Its arguments are ``SETTING=VALUE``."""

import asyncio
import sys

from cleancut import Agent, Context, Participant, Say, handler, value


class Stock(Agent, kind="stock"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> str:
        return "reserved"


class Cart(Agent, kind="cart"):
    orders = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> int:
        await ctx.call(f"stock/{self.name}", say)
        self.orders += 1
        return self.orders


if __name__ == "__main__":
    settings = dict(argument.split("=", 1) for argument in sys.argv[1:])
    hosts = [] if settings["id"] == "web" else [Cart, Stock]
    print("starting", flush=True)
    asyncio.run(Participant(hosts=hosts, **settings).run())
