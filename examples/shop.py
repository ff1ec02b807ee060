"""A shop on two hosts: orders are charged at a bank, large ones need somebody's yes, receipts go into a file.

Run it, each line in its own terminal::

    cleancut keys init ./shop --cluster shop --coordinators c1=127.0.0.1:7500:7400
    cleancut coordinator --config ./shop/c1.toml
    python examples/shop.py ./shop host-1
    python examples/shop.py ./shop host-2

and give it an order, as often as you like; it is charged once::

    curl http://127.0.0.1:7400/v1/agents/till/main/messages \\
      -H "Authorization: Bearer $(cleancut keys token operator --dir ./shop)" \\
      -d '{"type": "Order", "token": "o1", "body": {"id": "o1", "cents": 500}}'
"""

import asyncio
import os
import sqlite3
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, DidNotHappen, EpochCommitted, Participant, handler, keyed, value
from cleancut.sinks import FileSink

ASK_FROM_CENTS = 100_000


@dataclass(frozen=True)
class Order:
    """What a customer wants."""

    id: str
    cents: int
    express: bool = False


@dataclass(frozen=True)
class Paid:
    """Money that has come in."""

    order: str
    cents: int


class Bank:
    """An external service, so it never rolls back. It charges once per token and can look up a charge by token."""

    def __init__(self) -> None:
        self.path = Path("bank.db")

    def open(self, path: Path) -> None:
        """Begin the book, if there is none."""
        self.path = path
        with closing(sqlite3.connect(path)) as book, book:
            book.execute("CREATE TABLE IF NOT EXISTS charges (token TEXT PRIMARY KEY, order_id TEXT, cents INTEGER)")

    def charge(self, order: str, cents: int, *, token: str) -> str:
        """A step: it runs in a thread, since it may block."""
        with closing(sqlite3.connect(self.path)) as book, book:
            book.execute("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", (token, order, cents))
        return f"receipt {token[:8]}"

    async def find(self, token: str) -> str | DidNotHappen:
        """What became of a charge whose answer was lost."""
        with closing(sqlite3.connect(self.path)) as book:
            found = book.execute("SELECT 1 FROM charges WHERE token = ?", (token,)).fetchone()
        return f"receipt {token[:8]}" if found else DidNotHappen()


BANK = Bank()


async def book_courier(order: str) -> str:
    """A step that always ends in doubt: the courier's service takes the request and never answers."""
    raise TimeoutError(f"no answer about {order}")


class Till(Agent, kind="till"):
    """Takes orders."""

    receipts = keyed(str, str)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """One order is one turn."""
        if order.cents >= ASK_FROM_CENTS and not await ctx.ask(f"Sell {order.id} for {order.cents}?", answer=bool):
            return
        receipt = await ctx.step(BANK.charge, order.id, order.cents, resolve=BANK.find)
        if order.express:
            await ctx.step(book_courier, order.id)
        self.receipts[order.id] = receipt
        ctx.send("books/main", Paid(order.id, order.cents))
        ctx.emit("receipts", {"order": order.id, "receipt": receipt})


class Books(Agent, kind="books"):
    """Adds up what has come in."""

    total = value(int, default=0)

    @handler
    def on_paid(self, ctx: Context, paid: Paid) -> None:
        """A handler need not be async."""
        if paid.cents <= 0:
            raise ValueError(f"{paid.order} was paid with {paid.cents}")
        self.total += paid.cents


async def tell(participant: Participant) -> None:
    """Print what happens."""
    await participant.wait_member()
    print(f"{participant.id} is a member; its process is {os.getpid()}", flush=True)
    async for event in participant.events():
        if not isinstance(event, EpochCommitted):
            print(event, flush=True)


async def main(folder: Path, host: str) -> None:
    """Host one half of the shop until Ctrl-C or SIGTERM, then shut down gracefully."""
    BANK.open(folder / "bank.db")
    participant = Participant(
        Till("main") if host == "host-1" else Books("main"),
        id=host,
        folder=folder,
        takes=[Till, Books],
        sinks=[FileSink("receipts", folder / "receipts.jsonl")],
    )
    telling = asyncio.create_task(tell(participant))
    try:
        await participant.run()
    finally:
        telling.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(
            "usage: python examples/shop.py FOLDER HOST; FOLDER is that of `cleancut keys init`, HOST host-1 or host-2"
        )
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
    print("ended")
