"""The world outside of the workload `mixed`: the tools of `same-way`, payments through objects, and services that are down or slow."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.workloads.replay.tools import Down, Tools

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.delivery.mixed import Asked, MixedJudge

# ruff: noqa: FBT003 - a step's arguments

WITHOUT_RESOLVER: Final = ("bare", "debit")
"""Names of the steps that may be in doubt."""


class Caller(NamedTuple):
    """What a step's function knows beside its arguments."""

    bank: Bank
    asked: Asked


ASKED: Final[ContextVar[Caller]] = ContextVar("who has asked for this step")


class Bank(Tools):
    """Tells the judge who calls."""

    def __init__(self, cluster: SimulatedCluster, judge: MixedJudge) -> None:
        super().__init__(cluster, judge)
        self._mixed = judge
        self._tried: set[str] = set()

    async def bare(self, what: str, given: str, may_fail: bool, token: str) -> str:  # noqa: FBT001 - a step's arguments
        """A payment that has no resolver. It is never left in doubt by an error, only by the end of its process."""
        return await self.once(what, given, False, token)

    async def bill(self, what: str, token: str) -> str:
        """A payment that a cashier makes for its caller."""
        result = self._results.get(token) or self._act(what, token)
        await asyncio.sleep(2 * self.seconds())
        return result

    async def service(self, what: str, comes_back: bool) -> None:  # noqa: FBT001 - a step's arguments
        """It is down at its first request, or for good."""
        self._begin(may_fail=False)
        was_tried = what in self._tried
        self._tried.add(what)
        if not (comes_back and was_tried):
            raise Down(f"{what} is down")

    async def slow(self, what: str, seconds: float) -> None:
        """It always takes as long."""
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
        """Only `self` says who pays."""
        return await ASKED.get().bank.once(self.what, "", False, token)


class Account:
    """A customer as an ordinary object, which cannot be compared."""

    def __init__(self, what: str) -> None:
        self.what = what

    async def debit(self, cents: int, token: str) -> str:
        """Only `self` says who pays."""
        return await ASKED.get().bank.once(self.what, "", False, token)


async def debit_card(card: Card, cents: int, token: str) -> str:
    """Only `card` says who pays."""
    return await card.debit(cents, token)


def debit_of(account: Account) -> Callable[[int, str], Awaitable[str]]:
    """A closure. Only what it holds says who pays."""

    async def debit(cents: int, token: str) -> str:
        return await account.debit(cents, token)

    return debit


async def pay_fee(what: str, token: str) -> str:
    """A payment whose function stays when its step is renamed."""
    return await ASKED.get().bank.once(what, "", False, token)


def function_named(name: str) -> Callable[[str, str], Awaitable[str]]:
    """A payment whose function has this name."""

    async def pay(what: str, token: str) -> str:
        return await pay_fee(what, token)

    pay.__name__ = pay.__qualname__ = name
    return pay
