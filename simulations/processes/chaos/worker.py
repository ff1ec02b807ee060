"""A worker for the fleet chaos tests. Its customer agents charge an external bank and keep an order book.

Usage: ``python -m simulations.processes.chaos.worker ID KEYS DISK DATABASE BANK VERSION``.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import sys
from dataclasses import dataclass
from typing import Any

from participant import Agent, Context, Participant, Rejected, Retry, handler, keyed, migration, value
from simulations.processes.demo.agents import BankClient
from simulations.processes.demo.wallet import Wallet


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
    """A random value generated in the turn, so that a turn that is undone and rerun gives a different reply."""


class Customer(Agent, kind="customer"):
    """An on-demand agent. It does not deduplicate, so an order delivered twice produces two lines."""

    book = keyed(int, Line)
    points = value(int, default=0)
    """Each order adds `state_version` points, which exposes a turn that is replayed on migrated state."""

    def __init__(self, name: str, bank: BankClient) -> None:
        super().__init__(name)
        self._bank = bank

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> Line:
        bank = self._bank
        receipt = await ctx.step(bank.charge, buy.order, 100, resolve=bank.find_charge, retry=Retry(attempts=5))
        line = self.book[len(self.book)] = Line(buy.order, receipt, secrets.token_hex(4))
        self.points += self.state_version
        return line

    @handler
    def on_show(self, _ctx: Context, _show: ShowBook) -> list[Line]:
        if self.points != self.state_version * len(self.book):
            raise Rejected(
                f"{self.id} has {self.points} points for {len(self.book)} orders in version {self.state_version}"
            )
        return list(self.book.values())


def release(version: int) -> type[Customer]:
    """Return the agent class for this version, with a migration from each earlier one."""

    def from_version(old: int) -> object:
        def migrate(state: dict[str, Any]) -> dict[str, Any]:
            return {**state, "points": state["points"] // old * (old + 1)}

        return staticmethod(migration(old)(migrate))

    migrations = {f"_from_{old}": from_version(old) for old in range(1, version)}
    return type(f"CustomerV{version}", (Customer,), migrations, kind="customer", state_version=version)


def main(name: str, keys: str, disk: str, database: str, bank: str, version: str) -> None:
    """Run until SIGTERM. If `keys` is empty, the worker is configured with ``database=`` alone."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    client = BankClient(bank)
    kind = release(int(version))
    settings: dict[str, Any] = {"database": database}
    if keys:
        settings = {"id": name, "folder": keys, "local": disk, "log": database, "listen": "0.0.0.0:7600"}
    payouts = BankClient(f"{bank}/payouts")
    worker = Participant(
        hosts={kind: lambda customer: kind(customer, client), Wallet: lambda wallet: Wallet(wallet, payouts)},
        idle_after="10s",
        **settings,
    )
    asyncio.run(worker.run())


if __name__ == "__main__":
    main(*sys.argv[1:])
