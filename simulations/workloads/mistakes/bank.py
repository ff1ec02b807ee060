"""The bank of the `mistakes` workload. No crash or rollback affects its book."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster


def receipt_of(order: str) -> str:
    """Return the receipt that the bank gives for an order."""
    return f"paid {order}"


class Bank:
    """Books one payment for each idempotency key, so a step that runs again under a new id pays twice."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "mistakes bank")
        self.payments: dict[str, set[str]] = {}
        """The idempotency keys with which each order was paid."""

    async def pay(self, order: str, token: str) -> str:
        """Book a payment, and return its receipt after a delay."""
        self._cluster.trace.note(self._cluster.world.now, "bank", "Pays", f"{order} with {token}")
        self.payments.setdefault(order, set()).add(token)
        await asyncio.sleep(self._random.below(400) / 1000)
        return receipt_of(order)
