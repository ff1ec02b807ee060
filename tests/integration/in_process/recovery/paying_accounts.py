"""Accounts that pay each other, so that their total shows a lost or doubled message."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from participant import Agent, Context, Restoration, handler, keyed, value
from participant.testing import Cluster


@dataclass
class Pay:
    to: str
    amount: int


@dataclass
class Got:
    amount: int
    number: int = 0


@dataclass
class Later:
    seconds: float


@dataclass
class Rang:
    pass


@dataclass
class Hold:
    pass


class Account(Agent, kind="account"):
    balance = value(int, default=100)
    seen = value(list[int], default=[])
    notes = keyed(str, list[int])
    rung = value(int, default=0)
    started = value(int, default=0)
    held = value(int, default=0)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.told: list[Restoration] = []
        self.release = asyncio.Event()
        self.holding = asyncio.Event()
        self.wrote_late: list[str] = []

    async def on_start(self, ctx: Context) -> None:
        self.started += 1

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        self.told.append(what)

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.balance -= pay.amount
        ctx.send(pay.to, Got(pay.amount, len(self.notes) + 1))
        self.notes[f"n{len(self.notes)}"] = [pay.amount]

    @handler
    async def on_got(self, ctx: Context, got: Got) -> None:
        self.balance += got.amount
        self.seen = [*self.seen, got.number]

    @handler
    async def on_later(self, ctx: Context, later: Later) -> None:
        ctx.after(later.seconds, Rang())

    @handler
    async def on_rang(self, ctx: Context, rang: Rang) -> None:
        self.rung += 1

    @handler
    async def on_hold(self, ctx: Context, hold: Hold) -> None:
        self.held += 1
        self.holding.set()
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            # Continues although it was cancelled: nothing of this may count.
            try:
                self.balance = -1
            except Exception as error:  # noqa: BLE001 - whatever refuses it
                self.wrote_late.append(type(error).__name__)
            try:
                ctx.send("account/b", Got(1_000))
            except Exception as error:  # noqa: BLE001 - whatever refuses it
                self.wrote_late.append(type(error).__name__)


def total(cluster: Cluster, *names: str) -> int:
    return sum(cluster[f"account/{name}"].balance for name in names)
