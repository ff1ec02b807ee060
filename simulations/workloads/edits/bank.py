"""The bank of the `edits` workload, whose book is the oracle of I100.

The bank does not deduplicate, and each receipt names its payment. So the book shows every repeated payment, and every
receipt that reaches the wrong call, without asking the product.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from uuid import NAMESPACE_OID, UUID, uuid5

from participant import DidNotHappen
from simulations.workloads.edits.invoices import Invoice, payee_of
from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.workloads.edits.plans import Pay

INVARIANT: Final = "I100"


class Bank:
    """An external service, which no crash or rollback affects."""

    def __init__(self, cluster: SimulatedCluster, on_payment: Callable[[Invoice], None] = lambda _: None) -> None:
        self._cluster = cluster
        self._on_payment = on_payment
        self._random = stream(cluster.options.seed, "edits bank")
        self.book: dict[str, str] = {}
        """The receipt of each payee."""
        self._invoices: dict[UUID, Invoice] = {}
        self._payees: dict[str, str] = {}
        """By step id."""
        self._violations: list[str] = []

    async def pay(self, invoice: Invoice, _stamp: object = None) -> str:
        """Book a payment, and return its receipt after a delay."""
        payee = payee_of(invoice)
        self._cluster.trace.note(self._cluster.world.now, "bank", "Pays", f"{invoice.cents} to {payee}")
        if payee in self.book:
            self.report(f"{payee} is paid twice")
        self._on_payment(invoice)
        self.book[payee] = _receipt(payee, invoice.cents)
        await self._delay()
        return self.book[payee]

    def register(self, invoice: Invoice) -> UUID:
        """Return the permanent id of an invoice."""
        invoice_id = uuid5(NAMESPACE_OID, payee_of(invoice))
        self._invoices[invoice_id] = invoice
        return invoice_id

    async def pay_by_id(self, invoice_id: UUID, *, token: str) -> str:
        """Pay a registered invoice."""
        self._payees[token] = payee_of(self._invoices[invoice_id])
        return await self.pay(self._invoices[invoice_id])

    async def find_by_token(self, token: str) -> str | DidNotHappen:
        """Resolve an interrupted `pay_by_id`."""
        return await self.find(self._payees.get(token, ""), token)

    async def find(self, payee: str, _token: str) -> str | DidNotHappen:
        """Resolve a payment that a crash has interrupted."""
        return self.book.get(payee, DidNotHappen())

    async def look_up(self, topic: str) -> str:
        """Read something, without any side effect."""
        await self._delay()
        return topic

    async def _delay(self) -> None:
        await asyncio.sleep(self._random.below(200) / 1000)

    def check_receipt(self, payment: Pay, receipt: str) -> None:
        """Check that a handler got the receipt of the payment that it asked for."""
        if not receipt == _receipt(payment.payee, payment.cents) == self.book.get(payment.payee):
            self.report(f"{payment} got the receipt of another call: {receipt}")

    def report(self, violation: str) -> None:
        """Keep a violation for `raise_violations`, because an exception in a handler would only fail its turn."""
        self._violations.append(violation)

    def raise_violations(self) -> None:
        """Raise the first `Violation`, if there is one."""
        if self._violations:
            raise Violation(INVARIANT, self._violations[0])


def _receipt(payee: str, cents: int) -> str:
    return f"paid {cents} to {payee}"
