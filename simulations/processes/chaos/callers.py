"""Client load and final checks for the fleet chaos tests.

Callers place orders with customer agents. Each agent charges an external bank and appends a `Line` to its order book.
At the end, the acknowledgements and replies that callers received are compared with the books and the bank's ledger.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from protocol.errors import SnapshotError
from simulations.processes.chaos.worker import Buy, Line, ShowBook
from simulations.processes.demo.charges import some
from simulations.processes.demo.wallet import ShowPayouts
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from participant import Client
    from simulations.processes.demo.outside import Charge

CALLERS: Final = 12
WALLETS: Final = tuple(f"wallet/{number}" for number in range(6))
"""Enough for most hosts to have one."""
ORDERS_OF_A_CUSTOMER: Final = 40
"""After this many orders, a caller moves to a new customer agent, and the old one goes to sleep."""
PAUSE_MS: Final = (50, 600)
ANSWER_SECONDS: Final = 60.0


@dataclass
class Records:
    """The acknowledgements, replies and errors that the callers received."""

    acknowledged: dict[str, str] = field(default_factory=dict)
    """Order -> its customer."""
    replies: dict[str, list[Line]] = field(default_factory=dict)
    """Order -> the first reply to its call, followed by the replies to repeats of that call."""
    errors: dict[str, str] = field(default_factory=dict)
    """Order -> the error that its request raised."""

    def problems(self, books: Mapping[str, Sequence[Line]], charges: Sequence[Charge]) -> list[str]:
        """Compare with each customer's book at the end, and with the bank's ledger."""
        booked = Counter((line.order, customer) for customer, book in books.items() for line in book)
        lines = {line.order: line for book in books.values() for line in book}
        charged = Counter(charge.order for charge in charges)
        receipts = {(charge.order, charge.receipt) for charge in charges}
        wrong = {
            "acknowledged, and lost": [item[0] for item in self.acknowledged.items() if not booked[item]],
            "handled more than once": [order for (order, _), count in booked.items() if count > 1],
            "answered, and undone or changed": [
                order for order, replies in self.replies.items() if set(replies) != {lines.get(order)}
            ],
            "charged more than once": [order for order, count in charged.items() if count > 1],
            "charged, and in no book": [order for order in charged if order not in lines],
            "booked with a receipt that the bank has not given": [
                order for order, line in lines.items() if (order, line.receipt) not in receipts
            ],
            "not answered": [f"{name} ({error})" for name, error in self.errors.items()],
        }
        return [f"{len(names)} {problem}: {some(names)}" for problem, names in wrong.items() if names]


class Callers:
    """Concurrent callers, each with its own customer, so that those on healthy hosts continue during a failure."""

    def __init__(self, client: Client, seed: int) -> None:
        self.records = Records()
        self._client = client
        self._asked_again = 0
        self._ending = False
        self._waiting: dict[int, float] = {}
        self._longest = 0.0
        self._tasks = [asyncio.create_task(self._buy(seed, number)) for number in range(CALLERS)]

    async def _buy(self, seed: int, caller: int) -> None:
        random = stream(seed, f"caller-{caller}")
        for number in itertools.takewhile(lambda _: not self._ending, itertools.count()):
            order = f"order-{caller}-{number}"
            customer = f"customer/{caller}-{number // ORDERS_OF_A_CUSTOMER}"
            self._waiting[caller] = time.monotonic()
            await self._post(order, customer, call=random.below(2) == 0)
            self._longest = max(self._longest, time.monotonic() - self._waiting.pop(caller))
            await asyncio.sleep(random.between(*PAUSE_MS) / 1000)

    async def _post(self, order: str, customer: str, *, call: bool) -> None:
        try:
            if call:
                reply = await self._client.call(customer, Buy(order), answer=Line, token=order, timeout=ANSWER_SECONDS)
                self.records.replies.setdefault(order, []).append(reply)
            else:
                await self._client.ingest(customer, Buy(order), token=order, timeout=ANSWER_SECONDS)
            self.records.acknowledged[order] = customer
        except SnapshotError as error:
            self.records.errors[order] = f"{type(error).__name__}: {error}"

    def longest_wait(self) -> float:
        """Return the longest wait in seconds since the previous call, including waits still in progress."""
        longest = self._longest
        self._longest = 0.0
        return max([longest, *(time.monotonic() - since for since in self._waiting.values())])

    async def ask_again(self) -> None:
        """Repeat new calls with their idempotency keys. Plain inputs are not repeated, since that would hide a loss."""
        orders = list(self.records.replies)[self._asked_again :]
        self._asked_again += len(orders)
        await asyncio.gather(*(self._post(order, self.records.acknowledged[order], call=True) for order in orders))

    async def books(self) -> dict[str, list[Line]]:
        """Stop ordering, and read all order books. Each read queues behind its customer's pending inputs."""
        self._ending = True
        await asyncio.gather(*self._tasks)
        await self.ask_again()
        return {
            customer: await self._client.call(customer, ShowBook(), answer=list[Line], timeout=ANSWER_SECONDS)
            for customer in set(self.records.acknowledged.values())
        }

    async def payouts(self) -> dict[str, list[str]]:
        """Read each wallet's payouts. The first request starts a wallet, which then works by its own timers."""
        return {
            wallet: await self._client.call(wallet, ShowPayouts(), answer=list[str], timeout=ANSWER_SECONDS)
            for wallet in WALLETS
        }

    async def stop(self) -> None:
        """Cancel the callers and close the client."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self._client.close()
