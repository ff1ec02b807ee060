"""One small agent for each customer. No two have the same state: equal values would share a chunk in the store."""

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Order:
    """One purchase."""

    cents: int
    ref: str


class Account(Agent, kind="account"):
    """Sums the orders of a customer."""

    handled = 0
    """By all accounts of this process."""
    total = value(int, default=0)
    orders = value(int, default=0)
    last = value(str, default="")

    @handler
    def on_order(self, ctx: Context, order: Order) -> int:
        """Return the number of orders so far."""
        self.total += order.cents
        self.orders += 1
        self.last = order.ref
        Account.handled += 1
        return self.orders


async def call_accounts(host: Participant, keys: Sequence[int], *, clients: int = 1, exist: bool = False) -> float:
    """Call each account once. Return the CPU of a call, in microseconds."""
    began = time.process_time()
    remaining = iter(keys)

    async def client() -> None:
        for key in remaining:
            token = os.urandom(8).hex()
            orders = await host.call(f"account/{key}", Order(key + 1, token), token=token, answer=int, timeout=None)
            if exist and orders == 1:
                raise RuntimeError(f"account/{key} has lost its state")

    await asyncio.gather(*(client() for _ in range(clients)))
    return 1e6 * (time.process_time() - began) / len(keys)


async def create_accounts(host: Participant, count: int) -> None:
    """Give each of `count` accounts its first order, in bursts."""
    burst = 2_000
    for first in range(0, count, burst):
        for key in range(first, min(count, first + burst)):
            host.ingest_nowait(f"account/{key}", Order(key + 1, f"r{key:09}"))
        await host.wait_idle()
