"""The bank and the mail server of one case of the `books` workload. They fail as the plan says, and never roll back."""

from __future__ import annotations

import asyncio  # noqa: TID251 - it runs on the simulated loop
from collections import deque
from typing import TYPE_CHECKING

from participant import DidNotHappen, NotDone, StepFailed

if TYPE_CHECKING:
    from simulations.workloads.books.oracle import Audit
    from simulations.workloads.books.plans import Order, Plan


class Services:
    """The world outside the agents of one case."""

    def __init__(self, plan: Plan, audit: Audit) -> None:
        self.plan = plan
        self.audit = audit
        self.tokens: set[str] = set()
        """The idempotency keys of the bank's payments."""
        self.is_first_stuck = False
        """The first order waits for its customer: to be cancelled, or for the second to be submitted."""
        self.was_overtaken = False
        self._failures = {order.name: deque(order.failures) for order in plan.orders}

    def reach(self, order: Order, point: str, error: type[Exception] = ConnectionError) -> None:
        """Raise `error` if the order's next failure is at this point."""
        failures = self._failures[order.name]
        if failures and failures[0] == point:
            failures.popleft()
            self.audit.note(f"{order.name} fails at {point}")
            raise error(f"planned failure at {point}")

    def fail_until_overtaken(self, error: type[Exception] = ConnectionError) -> None:
        """Raise `error` unless the second order has passed the first."""
        if not self.was_overtaken:
            self.is_first_stuck = True
            raise error("planned failure until it is overtaken")

    async def pay(self, order: Order, token: str) -> None:
        """Make a payment. The bank deduplicates only for the spellings that rely on it."""
        self.reach(order, "bank-unreachable", NotDone)  # also for a token that it has paid
        deduplicates = self.plan.spelling not in {"plain", "resolve"}
        if deduplicates and token in self.tokens:
            return
        self.reach(order, "bank-declines", NotDone)
        self.tokens.add(token)
        self.audit.paid(order)
        await asyncio.sleep(self.plan.bank_ms / 1000)
        self.reach(order, "bank-times-out", TimeoutError)

    async def refund(self, order: Order) -> None:
        """Take a payment back."""
        self.audit.refunded(order)

    async def find(self, token: str) -> DidNotHappen | None:
        """Resolve a payment."""
        return None if token in self.tokens else DidNotHappen()

    async def mail(self, order: Order) -> None:
        """Send a receipt."""
        self.reach(order, "mail")
        self.reach(order, "bounce", StepFailed)
