"""External services of the `mixed` workload: the `same-way` tools, plus failing or slow services and more payments.

Several payments have identical arguments and differ only in the object that identifies the customer. They test that the
product does not mistake one step for another. `what` names a payment, and `token` is its step id.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.workloads.replay.tools import Down, Tools

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.delivery.mixed import MixedOracle, RequestedStep

# ruff: noqa: FBT003 - a step's arguments

WITHOUT_RESOLVER: Final = ("bare", "debit")
"""Names of the steps that may be in doubt."""


class Caller(NamedTuple):
    """Context that reaches a step function without being one of its recorded arguments."""

    bank: Bank
    asked: RequestedStep


ASKED: Final[ContextVar[Caller]] = ContextVar("who has asked for this step")


class Bank(Tools):
    """The tools, extended to report the origin of each call to the oracle."""

    def __init__(self, cluster: SimulatedCluster, oracle: MixedOracle) -> None:
        super().__init__(cluster, oracle)
        self._mixed = oracle
        self._tried: set[str] = set()

    async def bare(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - a step's arguments
        """A payment with no resolver. It never raises, so only a process exit can leave it in doubt."""
        return await self.once(what, given, False, token)

    async def bill(self, what: str, token: str) -> str:
        """A payment that a cashier makes for its caller."""
        result = self._results.get(token) or self._act(what, token)
        await asyncio.sleep(2 * self.seconds())
        return result

    async def service(self, what: str, comes_back: bool) -> None:  # noqa: FBT001 - a step's arguments
        """Fail the first request if `comes_back` is true, and every request otherwise."""
        self._begin(may_fail=False)
        was_tried = what in self._tried
        self._tried.add(what)
        if not (comes_back and was_tried):
            raise Down(f"{what} is down")

    async def slow(self, what: str, seconds: float) -> None:
        """Take exactly `seconds` on every call."""
        self._begin(may_fail=False)
        await asyncio.sleep(seconds)

    def _begin(self, *, may_fail: bool) -> int:
        self._mixed.called(ASKED.get().asked)
        return super()._begin(may_fail=may_fail)


@dataclass
class Card:
    """A customer as plain data."""

    what: str

    async def debit(self, cents: int, token: str) -> str:
        """Charge the customer, who is identified only by `self`."""
        return await ASKED.get().bank.once(self.what, "", False, token)


class Account:
    """A customer as an ordinary object, which cannot be compared."""

    def __init__(self, what: str) -> None:
        self.what = what

    async def debit(self, cents: int, token: str) -> str:
        """Charge the customer, who is identified only by `self`."""
        return await ASKED.get().bank.once(self.what, "", False, token)


async def debit_card(card: Card, cents: int, token: str) -> str:
    """Charge the customer, who is identified only by the `card` argument."""
    return await card.debit(cents, token)


def debit_of(account: Account) -> Callable[[int, str], Awaitable[str]]:
    """Return a payment function whose customer is identified only by its closure."""

    async def debit(cents: int, token: str) -> str:
        return await account.debit(cents, token)

    return debit


async def pay_fee(what: str, token: str) -> str:
    """A payment whose function is unchanged when its step is renamed."""
    return await ASKED.get().bank.once(what, "", False, token)


def function_named(name: str) -> Callable[..., Awaitable[str]]:
    """Return a payment function with the given name, to simulate renaming a function."""

    async def pay(what: str, token: str) -> str:
        return await pay_fee(what, token)

    pay.__name__ = pay.__qualname__ = name
    return pay
