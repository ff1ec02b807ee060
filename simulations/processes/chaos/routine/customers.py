"""Generates orders for the routine chaos run, and derives the expected payments and records from the replies."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from typing import TYPE_CHECKING, Final

from protocol.errors import SnapshotError
from simulations.processes.chaos.routine.worker import FULL_REFUND, PARTIAL_REFUND, Order, ShowRecords
from simulations.processes.demo.charges import some
from simulations.world.prng import stream

if TYPE_CHECKING:
    from participant import Client

CUSTOMERS: Final = 24
STALLED_SECONDS: Final = 120.0
"""Work that takes longer counts as stalled. An order's own steps take up to 12 s."""
_STEP_MS: Final = (2000, 6000)
_POLL_SECONDS: Final = 0.5


class Expected:
    """What the answered orders must have caused."""

    def __init__(self) -> None:
        self.orders = 0
        self.payments: Counter[str] = Counter()
        """The lines of the bank's ledger."""
        self.records: dict[str, Counter[str]] = {"cart": Counter(), "till": Counter(), "auditor": Counter()}
        """The agents' records, by kind."""

    def add(self, cart: str, order: Order, release: str) -> None:
        """Add an order whose turn this release has committed. "patched" is the new one, with a premium."""
        self.orders += 1
        refund = FULL_REFUND
        self.records["cart"][order.name] += 1
        self.records["till"][f"{order.name}/refund"] += 1
        if release == "patched":
            self.payments[f"{order.name}/premium 1"] += 1
        if release != "old":
            self.records["cart"][f"{cart}/points"] += 1
            self.records["auditor"][f"{order.name}/audit"] += 1
            if order.promotion:
                refund = PARTIAL_REFUND
                self.records["till"][f"{order.name}/voucher"] += 1
        for payment in ("deposit 1", "balance 1", "fee 1", f"refund {refund}"):
            self.payments[f"{order.name}/{payment}"] += 1


def differences(label: str, expected: Counter[str], actual: Counter[str]) -> list[str]:
    """Describe what is missing, and what is there too often or should not be there at all."""
    wrong = {"missing": expected - actual, "repeated or wrong": actual - expected}
    return [f"{len(names)} {label} {problem}: {some(sorted(names))}" for problem, names in wrong.items() if names]


class Customers:
    """Each customer sends one order after the other to its own cart, so nearly every cart is always in a step."""

    def __init__(self, client: Client, seed: int) -> None:
        self._client = client
        self._random = stream(seed, "routine customers")
        self._numbers = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []
        self._ordering = False
        self._longest_wait = 0.0
        self._open_orders: set[Order] = set()
        self.promotion = False
        self._insured = False
        """The feature flags of new orders."""
        self.expected = Expected()
        self.unanswered: list[str] = []

    def start(self) -> None:
        """Start or resume the load."""
        self._ordering = True
        self._tasks = [asyncio.create_task(self._order(f"cart/{number}")) for number in range(CUSTOMERS)]

    async def finish(self) -> None:
        """Stop the load, and wait for the open orders."""
        self._ordering = False
        await asyncio.gather(*self._tasks)

    async def cancel(self) -> None:
        """Stop at once."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def end_promotion(self) -> None:
        """Turn the feature flag off, and wait for the messages that only the new release can read."""
        self.promotion = False
        while any(order.promotion for order in self._open_orders):  # noqa: ASYNC110 - each order has a timeout
            await asyncio.sleep(_POLL_SECONDS)
        await self.wait_for_records("till")

    async def set_insurance(self, *, insured: bool) -> None:
        """Set the feature flag, and wait until all open orders have that value."""
        self._insured = insured
        while any(order.insured != insured for order in self._open_orders):  # noqa: ASYNC110 - each has a timeout
            await asyncio.sleep(_POLL_SECONDS)

    async def wait_for_records(self, kind: str) -> Counter[str]:
        """The records of a kind, once they include all that are due now, or after `STALLED_SECONDS`."""
        due = self.expected.records[kind].copy()
        deadline = time.monotonic() + STALLED_SECONDS
        while True:
            records: Counter[str] = Counter()
            for number in range(CUSTOMERS):
                records.update(await self._client.call(f"{kind}/{number}", ShowRecords(), timeout=STALLED_SECONDS))
            if due <= records or time.monotonic() > deadline:
                return records
            await asyncio.sleep(_POLL_SECONDS)

    def take_longest_wait(self) -> float:
        """The longest time that an order has taken since the last call, in seconds."""
        longest = self._longest_wait
        self._longest_wait = 0.0
        return longest

    async def _order(self, cart: str) -> None:
        while self._ordering:
            seconds = (self._step_seconds(), self._step_seconds(), self._step_seconds())
            order = Order(f"order-{next(self._numbers)}", seconds, self.promotion, self._insured)
            started = time.monotonic()
            self._open_orders.add(order)
            try:
                release = await self._client.call(cart, order, answer=str, token=order.name, timeout=STALLED_SECONDS)
            except (SnapshotError, TimeoutError) as error:
                self.unanswered.append(f"{cart} did not answer {order.name}: {type(error).__name__}: {error}")
                return
            finally:
                self._open_orders.remove(order)
            self.expected.add(cart, order, release)
            self._longest_wait = max(self._longest_wait, time.monotonic() - started)

    def _step_seconds(self) -> float:
        return self._random.between(*_STEP_MS) / 1000
