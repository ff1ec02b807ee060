"""A shop whose stock is counted twice now and then. ``python examples/stock.py ./shop`` records one evening of it.

`docs/incidents.md` finds the bug, and fixes it.
"""

import asyncio
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, EpochCommitted, EpochView, Participant, handler, keyed, rule, value

LAMPS = 10
bank_is_back = asyncio.Event()


@dataclass(frozen=True)
class Reserve:
    order: str


@dataclass(frozen=True)
class Release:
    order: str


@dataclass(frozen=True)
class Pay:
    order: str


@dataclass(frozen=True)
class Expire:
    order: str


async def charge(order: str, *, token: str) -> bool:
    await bank_is_back.wait()  # call your bank here; this one is having a bad evening
    return False


class Stock(Agent, kind="stock"):
    left = value(int, default=LAMPS)
    held = keyed(str, int)

    @handler
    def on_reserve(self, ctx: Context, reserve: Reserve) -> None:
        self.left -= 1
        self.held[reserve.order] = 1
        ctx.send("till/main", Pay(reserve.order))
        ctx.after(1, Expire(reserve.order))
        ctx.request_epoch("so that the short evening has one")

    @handler
    def on_expire(self, ctx: Context, expire: Expire) -> None:
        self.left += self.held.pop(expire.order, 0)

    @handler
    def on_release(self, ctx: Context, release: Release) -> None:
        self.left += self.held.pop(release.order, 1)  # the bug: the reservation may have expired


class Till(Agent, kind="till"):
    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        if not await ctx.step(charge, pay.order, idempotent=True):
            ctx.send("stock/main", Release(pay.order))


@rule
def no_lamp_is_counted_twice(cut: EpochView) -> bool | str:
    lamps = cut.total("left") + cut.total("held")
    return lamps <= LAMPS or f"{lamps} lamps of {LAMPS}"


agents = [Stock, Till]
rules = [no_lamp_is_counted_twice]
stand_ins = {"charge": False}


async def evening(folder: str) -> None:
    stock = Stock("main")
    async with Participant(stock, Till("main"), folder=folder) as shop:
        await shop.ingest("stock/main", Reserve("o1"))
        async for event in shop.events():
            if isinstance(event, EpochCommitted):
                break
        while stock.held:  # noqa: ASYNC110 - until the reservation has expired
            await asyncio.sleep(0.05)
        bank_is_back.set()
        await shop.wait_idle()
    print(f"{stock.left} lamps are left of {LAMPS}")


if __name__ == "__main__":
    asyncio.run(evening(sys.argv[1]))
