"""A shop for the tests of the page: `page_shop.py FOLDER [HOST]`.

Without a host it runs in folder mode. Files in the folder hold it up.
"""

import asyncio
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from cleancut import Agent, Context, DeadLetter, Participant, Retry, Stop, handler, keyed, report_usage, value
from cleancut.sinks import FileSink

FOLDER = Path(sys.argv[1])
PRICES = {"lamp": 8_900, "desk": 64_000, "chair": 21_500, "piano": 420_000}


@dataclass(frozen=True)
class Place:
    customer: str
    items: list[str]
    express: bool = False


@dataclass(frozen=True)
class Reserve:
    item: str
    count: int = 1


@dataclass(frozen=True)
class Charge:
    order: str
    cents: int


@dataclass(frozen=True)
class Paid:
    order: str
    cents: int


@dataclass(frozen=True)
class Ship:
    order: str
    express: bool


@dataclass(frozen=True)
class AskForReview:
    customer: str


@dataclass(frozen=True)
class Chat:
    text: str


@dataclass(frozen=True)
class Complain:
    text: str


@dataclass(frozen=True)
class Restock:
    count: int


@dataclass(frozen=True)
class Rush:
    items: list[str]


@dataclass(frozen=True)
class Refund:
    cents: int
    reason: Literal["damaged", "late", "goodwill"]
    note: str = ""
    send_voucher: bool = False
    items: list[str] = field(default_factory=list)


async def until_there(name):
    while not (FOLDER / name).exists():  # noqa: ASYNC110 - the test is another process
        await asyncio.sleep(0.1)


async def check_for_fraud(customer):
    await asyncio.sleep(0.12)
    report_usage(input_tokens=1_840, output_tokens=96, cost=0.0042, model="stand-in")
    return {"customer": customer, "risk": 0.02}


async def charge_card(order, cents):
    await asyncio.sleep(0.2)
    return f"ch_{order}_{cents}"


async def book_courier(order, express) -> str:
    if express:
        raise TimeoutError(f"the courier did not answer about order {order}")
    await asyncio.sleep(0.15)
    return f"parcel-{order}"


class Order(Agent, kind="order"):
    status = value(str, default="new")
    customer = value(dict[str, str], default={})
    lines = value(list[dict[str, str | int]], default=[])
    charge = value(str, default="")

    @handler
    async def on_place(self, ctx: Context, place: Place) -> str:
        name = self.id.partition("/")[2]
        cents = sum(PRICES[item] for item in place.items)
        self.customer = {"name": place.customer, "city": "Ghent"}
        self.lines = [{"item": item, "cents": PRICES[item]} for item in place.items]
        await ctx.step(check_for_fraud, place.customer, repeatable=True)
        if cents > 100_000 and not await ctx.ask(f"Sell to {place.customer} for €{cents / 100:,.2f}?", answer=bool):
            self.status = "refused"
            return self.status
        for item in place.items:
            await ctx.call("stock/main", Reserve(item))
        self.charge = await ctx.call("payments/main", Charge(name, cents))
        self.status = "paid"
        ctx.send("shipping/main", Ship(name, place.express))
        ctx.after("72h", AskForReview(place.customer), key="review")
        return self.status

    @handler
    async def on_complain(self, ctx: Context, complaint: Complain) -> None:
        refund = await ctx.ask(f"How much do we refund? They wrote: {complaint.text}", answer=Refund)
        self.status = f"refunded {refund.cents} {refund.reason} {refund.send_voucher} {refund.items} {refund.note}"

    @handler
    def on_review(self, ctx: Context, ask: AskForReview) -> None:
        self.status = "closed"


class Assistant(Agent, kind="assistant"):
    said = value(list[str], default=[])
    pictures = value(list[bytes], default=[b"\xfe\xed", b"\xbe\xef"])

    @handler
    async def on_chat(self, ctx: Context, chat: Chat) -> str:
        self.said.append(chat.text)
        stock = await ctx.call("stock/main", Reserve("lamp", 0))
        for word in ("Let me ", "look that up. ", f"We have {stock} lamps in stock, "):
            ctx.stream(word)
        await until_there("speak")
        ctx.stream("and can deliver on Monday.")
        return "Monday"

    @handler
    async def on_complain(self, ctx: Context, complaint: Complain) -> None:
        if not ctx.committed:
            self.said.append(complaint.text)
            await ctx.commit()
        self.said.append("We are sorry.")

    @handler
    async def on_rush(self, ctx: Context, rush: Rush) -> None:
        """Blocks its host, so that what it sends leaves after the others have made their cut."""
        await until_there("block")
        (FOLDER / "rushing").touch()
        while not (FOLDER / "rush").exists():
            time.sleep(0.02)  # noqa: ASYNC251
        for item in rush.items:
            ctx.send("stock/main", Reserve(item))
        ctx.send("books/main", Paid("counter", 8_900))


class Stock(Agent, kind="stock"):
    failure = Retry(attempts=1, then=Stop())
    left = keyed(str, int)
    shelves = keyed(int, dict[str, str])

    @handler
    def on_reserve(self, ctx: Context, reserve: Reserve) -> int:
        self.left[reserve.item] = self.left.get(reserve.item, 40) - reserve.count
        return self.left[reserve.item]

    @handler
    def on_restock(self, ctx: Context, restock: Restock) -> None:
        if (FOLDER / "flooded").exists():
            raise OSError("the warehouse is flooded")
        for number in range(restock.count):
            self.shelves[number] = {"sku": f"sku-{number}"}


@dataclass
class Pickup:
    pass


class Payments(Agent, kind="payments"):
    @handler
    async def on_charge(self, ctx: Context, charge: Charge) -> str:
        receipt = await ctx.step(charge_card, charge.order, charge.cents)
        ctx.send("books/main", Paid(charge.order, charge.cents))
        ctx.emit("receipts", {"order": charge.order, "receipt": receipt})
        return receipt

    @handler
    async def on_tip(self, ctx: Context, tip: Paid) -> str:
        """Its step diverges: the second attempt wants more than the first has charged."""
        receipt = await ctx.step(charge_card, tip.order, tip.cents * ctx.attempt)
        if ctx.attempt == 1:
            raise OSError("the printer is out of paper")
        return receipt

    @handler
    async def on_pickup(self, ctx: Context, _: Pickup) -> str:
        """Its step diverges from one that is in doubt: the first attempt times out, and the second wants another."""
        is_express = ctx.attempt == 1

        async def book(express, *, token):
            return await book_courier("pickup", express)

        return await ctx.step(book, is_express, idempotent=True, retry=Retry(attempts=1))


class Shipping(Agent, kind="shipping"):
    parcels = keyed(str, str)

    @handler
    async def on_ship(self, ctx: Context, ship: Ship) -> None:
        self.parcels[ship.order] = await ctx.step(book_courier, ship.order, ship.express)


class Books(Agent, kind="books"):
    failure = Retry(attempts=1, then=DeadLetter())
    total = value(int, default=0)

    @handler
    def on_paid(self, ctx: Context, paid: Paid) -> None:
        if paid.cents < 0 and not (FOLDER / "credit").exists():
            raise ValueError(f"order {paid.order} was paid with {paid.cents} cents")
        self.total += paid.cents


async def main(host=""):
    agents = {"front": [], "back": [Stock("main"), Shipping("main")], "office": [Payments("main"), Books("main")]}
    participant = Participant(
        *(agent for name, its in agents.items() if host in {"", name} for agent in its),
        id=host,
        folder=FOLDER,
        hosts=[Order, Assistant] if host in {"", "front"} else [],
        idle_after=None if host else 0.2,  # agents that fall asleep ask for epochs, which the cluster's tests count
        sinks=[FileSink("receipts", FOLDER / f"receipts-{host}.jsonl")],
    )
    async with participant:
        await participant.wait_member()
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[2:]))
