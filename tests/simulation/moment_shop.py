"""A team for tests of moments: an open turn with a recorded step, a call, a timer, a sleeper, and secrets."""

import asyncio
from dataclasses import dataclass

from cleancut import Agent, Context, handler, keyed, rule, value

KEY = "sk-live-0123456789abcdefghij"
WORLD = []
"""Steps that were really done."""


@dataclass(frozen=True)
class Order:
    item: str
    password: str


@dataclass(frozen=True)
class Price:
    item: str


@dataclass(frozen=True)
class Note:
    text: str


async def reserve(item: str) -> str:
    WORLD.append("reserve")
    return f"shelf of {item}"


async def charge(cents: int, *, token: str) -> str:
    WORLD.append("charge")
    return "real receipt"


async def find(token: str) -> str:
    WORLD.append("find")
    return "real receipt"


class Buyer(Agent, kind="buyer"):
    bought = value(str, default="")

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        shelf = await ctx.step(reserve, order.item)
        cents = await ctx.call("seller/main", Price(order.item))
        self.bought = f"{shelf}, {await ctx.step(charge, cents, resolve=find)}"
        ctx.emit("receipts", self.bought)
        ctx.send("diary/ann", Note("bought"))


class Seller(Agent, kind="seller"):
    @handler
    async def on_price(self, ctx: Context, price: Price) -> int:
        await ctx.sleep(1)
        return 500


class Diary(Agent, kind="diary"):
    notes = keyed(int, str)

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        self.notes[len(self.notes)] = note.text
        if note.text == KEY:
            ctx.after(2, Note("reminded"))


@rule
def never_bought(cut):
    notes = list(cut.state("diary/ann")["notes"].values())
    return "bought" not in notes or f"the notes are {notes}"


async def pretend(cents):
    await asyncio.sleep(0.3)
    return f"pretended {cents}"


agents = [Buyer, Seller, Diary]
stand_ins = {"charge": pretend}
