"""Workload `token-retries`: a call is rejected for an unclassified error, and retried with its idempotency key.

The retry must succeed, start from the state of the first run, and repeat no finished step
(`participant.agents.calls.retry_point`). The jobs of the `cancels` workload run at the same time.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, CallTimeout, Context, Rejected, handler, keyed
from protocol.errors import SnapshotError
from simulations.workloads.cancels import Cancels

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_REJECTIONS_MAX: Final = 2
"""Per incarnation: the original rejection, and that of a retry which started before the item was in stock."""


class Purchase(msgspec.Struct, frozen=True):
    """Pays for an item, and fails until the item is in stock."""

    item: str
    commits: bool
    """The handler commits before it rejects the call, as a conversation does to close its transcript."""


class Cashier(Agent, kind="cashier"):
    """Handles errors as the adapters' `Conversation` does."""

    __cleancut_retry_points__ = True
    runs = keyed(str, int)

    def __init__(self, name: str, workload: TokenRetries) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    async def on_purchase(self, ctx: Context, purchase: Purchase) -> int:
        """Return how many runs of this purchase the state reflects."""
        if ctx.committed:
            raise Rejected("out of stock")  # the process crashed between the commit and the reply
        self.runs[purchase.item] = self.runs.get(purchase.item, 0) + 1
        await ctx.step(self._workload.pay, purchase.item, idempotent=True)
        if purchase.item in self._workload.in_stock:
            return self.runs[purchase.item]
        assert ctx.host.turn is not None, "its handler is running"
        ctx.host.turn.unclassified_error = LookupError(purchase.item)
        if purchase.commits:
            await ctx.commit()
        ctx.write_off()
        raise Rejected("out of stock")


class TokenRetries(Cancels):
    """Adds a cashier and a customer to each participant."""

    messages: ClassVar[tuple[type, ...]] = (*Cancels.messages, Purchase)
    kinds: ClassVar[tuple[type[Agent], ...]] = (*Cancels.kinds, Cashier)

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.in_stock: set[str] = set()
        self._payments: dict[str, str] = {}
        """The step id of each item's payment."""
        self._purchased: Counter[str] = Counter()
        """By participant. After a crash, its customer continues with the same purchase."""

    def agents(self, participant: str) -> list[Agent]:
        return [*super().agents(participant), Cashier(participant, self)]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.run(self._shop(process), name="customer")
        super().begin(process)

    async def pay(self, item: str, token: str) -> None:
        """Charge for an item. The bank deduplicates by step id."""
        self.oracle.expect(self._payments.setdefault(item, token) == token, f"{item} is paid twice")
        await asyncio.sleep(self._seconds(100))

    async def _shop(self, process: ParticipantProcess) -> None:
        rejections: Counter[tuple[str, int]] = Counter()
        while process.now < self.options.faults_ns:
            await asyncio.sleep(self._seconds(600))
            number = self._purchased[process.name]
            item = f"item {number} of {process.name}"
            purchase = Purchase(item, commits=number % 2 == 0)
            with suppress(SnapshotError, CallTimeout):  # the customer calls again
                try:
                    runs = await process.participant.call(f"cashier/{process.name}", purchase, token=item, timeout=2)
                except Rejected:
                    self.in_stock.add(item)
                    attempt = item, process.machine.incarnation
                    rejections[attempt] += 1
                    self.oracle.expect(rejections[attempt] <= _REJECTIONS_MAX, f"{item} cannot be retried")
                else:
                    self.oracle.expect(runs == 1, f"the retry of {item} sees the changes of the rejected run")
                    self._purchased[process.name] += 1
