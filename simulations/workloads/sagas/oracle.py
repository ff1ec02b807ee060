"""The travel agency of the `sagas` workload, whose book is the oracle of I141. It never asks the product.

- Nothing that was compensated is relied on: not by a later step, and not by a saga's result.
- A step that was given up is not tried again, and does not act after a compensation that was to wait for it.
- A saga block gives everything back through an outage, and the car last, because it has booked that first.
- Nothing is booked or cancelled twice.
- A block refunds the fee that it has paid, and gives nothing back that it has certainly not got.
- In the end the customer holds exactly what the result says. So a cancelled child has stopped and cleaned up.
- A saga fails only if it has compensated for an error. Any other error is retried.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.workloads.sagas.plans import Plan
    from simulations.world.prng import Prng

INVARIANT: Final = "I141"


@dataclass
class Booking:
    """What the agency knows of one saga. No crash or rollback affects it."""

    plan: Plan
    random: Prng
    trace: Callable[[str], None]
    acknowledged: bool = False
    booked: dict[str, str] = field(default_factory=dict)
    cancelled: dict[str, str] = field(default_factory=dict)
    """Both map an item to the idempotency key of its request."""
    refusals: list[str] = field(default_factory=list)
    """The item of each request that has failed."""
    fee: int = 0
    """The cents that were charged, if any."""
    runs: int = 0
    processes: set[object] = field(default_factory=set)
    """How often a block with a fee has started, and in which event loops."""
    result: set[str] | None = None
    """What the latest run has promised the customer; None while it runs. A failed saga promises nothing."""
    violations: list[str] = field(default_factory=list)
    """They are raised later, because an exception in a step would only fail its turn."""

    def __cleancut_parts__(self) -> tuple[()]:
        return ()  # to a step it is a client, whose state does not identify the call

    @property
    def held(self) -> set[str]:
        """What is booked and not cancelled."""
        return self.booked.keys() - self.cancelled.keys()

    async def book(self, item: str, *, token: str) -> None:
        """Book an item, unless its service is unavailable."""
        if self.booked.get(item) == token:
            return
        if item == "flight" and "car" in self.cancelled:
            self.violations.append("the flight is tried again after the car was cancelled")
        if item in self.booked or item in self.cancelled:
            self.violations.append(f"the {item} is booked twice, or after its cancellation")
        outage = {"flight": self.plan.outage, "invoice": int(self.plan.invoice_fails)}.get(item, 0)
        if self.refusals.count(item) < outage:
            self.refusals.append(item)
            await self._respond(f"refuses the {item}")
            raise ConnectionError(f"the service for the {item} is unavailable")
        self.booked[item] = token
        await self._respond(f"books the {item}")

    async def book_slowly(self, item: str, *, token: str) -> None:
        """Book an item at the end of a long request."""
        await asyncio.sleep(0.6)
        await self.book(item, token=token)

    async def ask_for_standby(self) -> None:
        """Refuse a seat. Only the first request may still be on its way when the trip is given up."""
        if "standby" in self.refusals and "car" in self.cancelled:
            self.violations.append("a step that nobody awaits is tried again after the car was cancelled")
        self.refusals.append("standby")
        await self._respond("refuses a standby seat")
        raise ConnectionError("the airline is unavailable")

    async def cancel(self, item: str, *, token: str) -> None:
        """Cancel an item. A cleanup may do so without knowing whether it was booked."""
        if self.cancelled.setdefault(item, token) != token:
            self.violations.append(f"the {item} is cancelled twice")
        await self._respond(f"cancels the {item}")

    async def take_back(self, item: str, *, token: str) -> None:
        """Cancel an item for a saga block. The first request for each item fails."""
        if f"return of the {item}" not in self.refusals:
            self.refusals.append(f"return of the {item}")
            await self._respond(f"refuses to take the {item} back")
            raise ConnectionError(f"the service for the {item} is unavailable")
        if item == "car" and (later := self.held - {"car", "invoice"}):
            self.violations.append(f"the car is given back before {sorted(later)}")
        await self.cancel(item, token=token)

    async def look_up(self) -> None:
        """Read something, without any side effect."""
        await self._respond("looks up the airline's status")

    async def _respond(self, event: str) -> None:
        self.trace(event)
        await asyncio.sleep(self.random.below(100) / 1000)

    def ended(self, items: set[str]) -> None:
        """Check the result of a run."""
        self.trace(f"ends with {sorted(items)}")
        self.result = items
        if missing := items - self.held:
            self.violations.append(f"its result relies on {sorted(missing)}, which the customer does not hold")

    def rejected(self) -> None:
        """Check a saga that has ended with a rejection."""
        self.ended(set())
        if "flight" not in self.refusals:
            self.violations.append("it is rejected although nothing was refused")

    def failed(self, reason: str) -> None:
        """Check a saga that has become a dead letter."""
        self.ended(set())
        raises_again = self.plan.shape in {"reraise", "finally", "flag"}
        if not (raises_again and "flight" in self.refusals):
            self.violations.append(f"it fails without having acted on that error: {reason}")
