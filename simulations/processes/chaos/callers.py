"""The clients of a fleet, and the verdict. It rests on what they were told and on the bank's ledger."""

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
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from participant import Client
    from simulations.processes.demo.outside import Charge

CALLERS: Final = 12
ORDERS_OF_A_CUSTOMER: Final = 40
"""Then its caller goes on with a new one, and it falls asleep."""
PAUSE_MS: Final = (50, 600)
ANSWER_SECONDS: Final = 60.0


@dataclass
class Records:
    """What the callers were told."""

    acknowledged: dict[str, str] = field(default_factory=dict)
    """Order -> its customer."""
    replies: dict[str, list[Line]] = field(default_factory=dict)
    """Order -> the first reply to its call, and those that came when it was asked again."""
    errors: dict[str, str] = field(default_factory=dict)
    """Order -> what came in place of an answer."""

    def problems(self, books: Mapping[str, Sequence[Line]], charges: Sequence[Charge]) -> list[str]:
        """Compare with each customer's book at the end, and with the bank's ledger."""
        booked = Counter((line.order, customer) for customer, book in books.items() for line in book)
        lines = {line.order: line for book in books.values() for line in book}
        charged = Counter(charge.order for charge in charges)
        receipts = {(charge.order, charge.receipt) for charge in charges}
        wrong = {
            "acknowledged, and lost": [each[0] for each in self.acknowledged.items() if not booked[each]],
            "handled more than once": [order for (order, _), count in booked.items() if count > 1],
            "answered, and undone or changed": [
                order for order, told in self.replies.items() if set(told) != {lines.get(order)}
            ],
            "charged more than once": [order for order, count in charged.items() if count > 1],
            "charged, and in no book": [order for order in charged if order not in lines],
            "booked with a receipt that the bank has not given": [
                order for order, line in lines.items() if (order, line.receipt) not in receipts
            ],
            "not answered": [f"{name} ({error})" for name, error in self.errors.items()],
        }
        return [f"{len(names)} {what}: {some(names)}" for what, names in wrong.items() if names]


class Callers:
    """Each buys for a customer of its own, by a call or by plain input. So those of healthy hosts go on during a failure."""

    def __init__(self, client: Client, seed: int) -> None:
        self.records = Records()
        self._client = client
        self._asked_again = 0
        self._ending = False
        self._waiting: dict[int, float] = {}
        self._longest = 0.0
        self._tasks = [asyncio.create_task(self._buy(seed, number)) for number in range(CALLERS)]

    async def _buy(self, seed: int, caller: int) -> None:
        draws = stream(seed, f"caller-{caller}")
        for number in itertools.takewhile(lambda _: not self._ending, itertools.count()):
            order, customer = f"order-{caller}-{number}", f"customer/{caller}-{number // ORDERS_OF_A_CUSTOMER}"
            self._waiting[caller] = time.monotonic()
            await self._post(order, customer, call=draws.below(2) == 0)
            self._longest = max(self._longest, time.monotonic() - self._waiting.pop(caller))
            await asyncio.sleep(draws.between(*PAUSE_MS) / 1000)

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
        """The most seconds for which a caller has waited since the last time, or is still waiting."""
        longest, self._longest = self._longest, 0.0
        return max([longest, *(time.monotonic() - since for since in self._waiting.values())])

    async def ask_again(self) -> None:
        """Repeat each call since the last time with its token. Plain input is never repeated, which would hide its loss."""
        orders = list(self.records.replies)[self._asked_again :]
        self._asked_again += len(orders)
        await asyncio.gather(*(self._post(order, self.records.acknowledged[order], call=True) for order in orders))

    async def books(self) -> dict[str, list[Line]]:
        """Stop buying, and read all books. Each request waits behind the input that its customer has."""
        self._ending = True
        await asyncio.gather(*self._tasks)
        await self.ask_again()
        return {
            customer: await self._client.call(customer, ShowBook(), answer=list[Line], timeout=ANSWER_SECONDS)
            for customer in set(self.records.acknowledged.values())
        }

    async def stop(self) -> None:
        """End at once."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self._client.close()
