"""A shop for greeting cards. An order goes from the desk to writer, reviewer, cashier and mailer, and back."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import services
import settings

from cleancut import Agent, Context, handler, keyed, value
from cleancut.sinks import FileSink


@dataclass(frozen=True)
class Order:
    id: str
    occasion: str
    cents: int


@dataclass(frozen=True)
class Card:
    order: Order
    text: str


@dataclass(frozen=True)
class Closed:
    id: str
    outcome: str


class Desk(Agent, kind="desk"):
    orders = keyed(str, str)  # open, sent or declined

    @handler
    def on_order(self, ctx: Context, order: Order) -> None:
        if order.id not in self.orders:
            self.orders[order.id] = "open"
            ctx.send("writer/main", order)

    @handler
    def on_closed(self, ctx: Context, closed: Closed) -> None:
        self.orders[closed.id] = closed.outcome


class Writer(Agent, kind="writer"):
    def __init__(self, name: str, model: Any = services) -> None:
        super().__init__(name)
        self.model = model  # a test gives one that only pretends

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        # The answer is recorded. Only a call that was cut off is made again.
        text = await ctx.step(self.model.write_card, order.occasion, repeatable=True)
        reviewer = f"reviewer/{quote(order.id, safe='')}"  # its first message begins it; a name cannot hold a slash
        ctx.send(reviewer if order.cents >= settings.REVIEW_FROM_CENTS else "cashier/main", Card(order, text))


class Reviewer(Agent, kind="reviewer", sleeps_while_waiting=True):
    """An agent handles one message at a time. So each order has a reviewer of its own, and holds up no other."""

    @handler
    async def on_card(self, ctx: Context, card: Card) -> None:
        # This may wait for days, through restarts. The other agents go on.
        if await ctx.ask(f"Sell {card.order.id} for {card.order.cents} cents? {card.text}", answer=bool):
            ctx.send("cashier/main", card)
        else:
            ctx.send("desk/main", Closed(card.order.id, "declined"))
        ctx.forget()  # its work is done


class Cashier(Agent, kind="cashier"):
    cents = value(int, default=0)

    def __init__(self, name: str, bank: Any = services) -> None:
        super().__init__(name)
        self.bank = bank  # a test gives one that only pretends

    @handler
    async def on_card(self, ctx: Context, card: Card) -> None:
        # If the process dies during the call, `find_charge` asks the bank what became of it.
        await ctx.step(self.bank.charge, card.order.id, card.order.cents, resolve=self.bank.find_charge)
        self.cents += card.order.cents
        ctx.send("mailer/main", card)


class Mailer(Agent, kind="mailer"):
    @handler
    def on_card(self, ctx: Context, card: Card) -> None:
        ctx.emit("cards", {"order": card.order.id, "text": card.text})  # written once, with the next epoch
        ctx.send("desk/main", Closed(card.order.id, "sent"))


TEAM = {agent.kind: agent for agent in (Desk, Writer, Reviewer, Cashier, Mailer)}


def app() -> list[object]:
    """What `cleancut dev agents:app` runs. The bank's file and the cards are kept beside its state."""
    settings.FOLDER = Path(".cleancut")
    settings.FOLDER.mkdir(exist_ok=True)
    return [*TEAM.values(), FileSink("cards", settings.FOLDER / "cards.jsonl")]
