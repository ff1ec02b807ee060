"""The oracle of I104, which judges by a bank's own book.

- Each payment of an order happens once, and every run gets that payment's receipt.
- On unchanged code, an order is never held, parked or failed.
- Once this release has paid for an order, an edit that skips an earlier wait neither pays nor finishes.
- An order whose invoices differ only in a UUID, and have changed places, may stop. It still pays none twice.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from participant import DidNotHappen

if TYPE_CHECKING:
    from uuid import UUID

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.prng import Prng

INVARIANT: Final = "I104"
_PAYMENT_MS_MAX: Final = 100


@dataclass
class Order:
    """The plan of one order, and what has really happened to it. No crash or rollback affects it."""

    agent: str
    spellings: tuple[str, ...]
    """How each payment is written."""
    waits: tuple[str, ...]
    """What follows each payment. The first is the cooling-off period, which the edit removes."""
    cluster: SimulatedCluster
    random: Prng
    swaps_invoices: bool = False
    """Whether it follows no plan, and reads two invoices in another order after the upgrade."""
    is_acknowledged: bool = False
    is_upgraded: bool = False
    """Whether this release runs it, and no longer the earlier one."""
    is_old: bool = False
    """Whether the earlier release has paid, so that the turn certainly has old records."""
    is_protected: bool = False
    """Whether this release has paid after the cooling-off period, which must then be in the script."""
    is_edited: bool = False
    """Whether the deployed code skips the cooling-off period."""
    has_met_edit: bool = False
    has_finished: bool = False
    runs: int = 0
    receipts: dict[int, str] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    """Kept for later, because an exception in a handler would only fail its turn."""

    def __cleancut_parts__(self) -> tuple[object, ...]:
        # The steps hold this object. Its other fields change, and must not count as their bound values.
        return (self.agent,)

    def run_begins(self) -> int:
        """Return a number for the values that differ from run to run. Only an old turn may have such values."""
        self.has_finished = False
        self.has_met_edit |= self.is_edited
        # The imitation of the earlier release only writes its records, and would not replay other values.
        if self.is_old and self.is_upgraded:
            self.runs += 1
        return self.runs

    async def pay(self, number: int, _extra: object = None) -> str:
        """Book a payment, and return its receipt after a delay."""
        self.cluster.trace.note(self.cluster.world.now, "bank", "Pays", f"{self.agent} {number}")
        if number in self.receipts:
            self._report(f"makes payment {number} twice")
        if self.is_edited:
            self._report(f"makes payment {number} with an edit that skips its recorded wait")
        self.is_old |= not self.is_upgraded
        self.is_protected |= self.is_upgraded and number > 0
        self.receipts[number] = f"receipt {number} of {self.agent}"
        await asyncio.sleep(self.random.below(_PAYMENT_MS_MAX) / 1000)
        return self.receipts[number]

    async def pay_invoice(self, invoice: UUID) -> str:
        """Like `pay`, for the number that ends an invoice's id."""
        return await self.pay(invoice.node)

    async def find(self, number: int, _token: str) -> str | DidNotHappen:
        """Resolve a payment that a crash has interrupted."""
        return self.receipts.get(number, DidNotHappen())

    def got_receipt(self, number: int, receipt: str, *, was_paid_before: bool) -> None:
        """Check the result of a step."""
        if receipt != self.receipts.get(number):
            self._report(f"gets {receipt} for payment {number}")
        if was_paid_before and self.is_old and self.is_upgraded:
            self.cluster.probes.hit(f"adopted.replayed_{self.spellings[number]}")

    def run_ends(self) -> None:
        """Check a run that has come to its end."""
        if self.is_edited:
            self._report("finishes with an edit that skips its recorded wait")
        self.has_finished = True

    def stopped(self, reason: str) -> None:
        """Check a turn that is held, parked or failed."""
        if self.swaps_invoices and self.is_upgraded:
            self.has_finished = True  # it waits for a person
        elif not self.is_edited:
            self._report(f"stops on unchanged code: {reason}")
        elif self.is_old:
            self.cluster.probes.hit("adopted.edit_stopped")

    def _report(self, text: str) -> None:
        self.violations.append(f"{self.agent} {text}")
