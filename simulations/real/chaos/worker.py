"""One of the equal workers of `fleet.py`: ``python -m simulations.real.chaos.worker ID KEYS DISK DATABASE BANK``."""

from __future__ import annotations

import asyncio
import logging
import secrets
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, Retry, handler, keyed
from simulations.real.demo.agents import BankClient


@dataclass(frozen=True)
class Buy:
    """Charge an order, and write it into the customer's book."""

    order: str


@dataclass(frozen=True)
class ShowBook:
    """Asks for all lines."""


@dataclass(frozen=True)
class Line:
    """One line of a book, and the reply to its `Buy`."""

    order: str
    receipt: str
    stamp: str
    """Drawn in the turn. So a turn that is undone and runs again has another reply."""


class Customer(Agent, kind="customer"):
    """Begins on demand. It does not look for orders that it has had, so one that comes twice has two lines."""

    book = keyed(int, Line)

    def __init__(self, name: str, bank: BankClient) -> None:
        super().__init__(name)
        self._bank = bank

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> Line:
        """See `Buy`."""
        bank = self._bank
        receipt = await ctx.step(bank.charge, buy.order, 100, resolve=bank.find_charge, retry=Retry(attempts=5))
        line = self.book[len(self.book)] = Line(buy.order, receipt, secrets.token_hex(4))
        return line

    @handler
    def on_show(self, _ctx: Context, _show: ShowBook) -> list[Line]:
        """See `ShowBook`."""
        return list(self.book.values())


def main(name: str, keys: str, disk: str, database: str, bank: str) -> None:
    """Work until SIGTERM."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    client = BankClient(bank)
    worker = Participant(
        hosts={Customer: lambda customer: Customer(customer, client)},
        id=name,
        folder=keys,
        local=disk,
        log=database,
        listen="0.0.0.0:7600",
        idle_after="10s",
    )
    asyncio.run(worker.run())


if __name__ == "__main__":
    main(*sys.argv[1:])
