"""Books a seat, and gives it back. With ``send`` it is killed once its agent has stopped. ``call`` is the fix."""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, Rejected, handler, value
from tests.support.waiting import until


@dataclass
class Take:
    seats: int


class Hall(Agent, kind="hall"):
    free = value(int, default=10)

    @handler
    def on_take(self, ctx: Context, take: Take) -> int:
        self.free -= take.seats
        return self.free


class Guest(Agent, kind="guest"):
    seats = value(int, default=0)

    if sys.argv[-1] == "send":

        @handler
        async def on_take(self, ctx: Context, take: Take) -> None:
            self.seats += take.seats
            await ctx.call("hall/main", take)
            ctx.send("hall/main", Take(-take.seats))
            raise Rejected("declined")

    else:

        @handler
        async def on_take(self, ctx: Context, take: Take) -> None:
            self.seats += take.seats
            await ctx.call("hall/main", take)
            await ctx.call("hall/main", Take(-take.seats))
            ctx.write_off()
            raise Rejected("declined")


async def main() -> None:
    async with Participant(hosts=[Hall, Guest], folder="data") as host:
        booking = asyncio.ensure_future(host.call("guest/ann", Take(3), token="booking"))
        if sys.argv[-1] == "send":
            await until(lambda: any(alert.kind == "stopped" for alert in host._running().alerts.collect().listed))
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            await booking
        except Rejected as error:
            print(error, await host.call("hall/main", Take(0)))


if __name__ == "__main__":
    asyncio.run(main())
