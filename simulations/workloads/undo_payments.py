"""A part of the workload `undo`: users undo inputs whose turns or timers have paid. No bill is paid twice (P7)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from participant import Agent, Context, handler
from protocol.errors import SnapshotError
from protocol.undo.orders import Undo
from simulations.world.prng import log_uniform, stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantProcess


class Bill(msgspec.Struct, frozen=True):
    """An order to pay, now or by a timer. Without a name it is small talk."""

    name: str = ""
    later: bool = False


class Payer(Agent, kind="payer", undo=4):
    """Pays bills."""

    def __init__(self, name: str, payments: Payments) -> None:
        super().__init__(name)
        self._payments = payments

    async def pay(self, bill: str, token: str) -> str:
        """The bank acts once for each token."""
        self._payments.paid.setdefault(bill, set()).add(token)
        await asyncio.sleep(0.02)
        return token

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        """Pay, or set a timer that does."""
        if bill.later:
            ctx.after(0.1, Bill(bill.name))
        elif bill.name:
            await ctx.step(self.pay, bill.name, idempotent=True)


class Payments:
    """The users, and the oracle, whose evidence is what the bank has seen."""

    def __init__(self, seed: int) -> None:
        self._random = stream(seed, "undo payments")
        self.paid: dict[str, set[str]] = {}
        """Bill -> the tokens with which it was paid."""
        self._wanted: dict[str, int] = {}
        self._acknowledged: set[str] = set()

    async def converse(self, process: ParticipantProcess) -> None:
        """Send the messages about one new bill. A user who gets an error gives up."""
        assert process.driver is not None, "it is a member"
        name = f"bill-{len(self._wanted)}"
        bill = Bill(name)
        first = Undo(f"{name}.0")
        scripts: tuple[tuple[int, list[object]], ...] = (
            (1, [bill, first, bill]),  # answer again
            (1, [bill, first, Bill(), Undo(f"{name}.2"), bill]),  # edit the message, and edit it back
            (1, [Bill(name, later=True), Bill(), Undo(f"{name}.1")]),  # undo small talk after a timer
            (2, [bill, first, bill, bill]),  # the last one is a new order
        )
        self._wanted[name], messages = self._random.pick(scripts)
        with suppress(SnapshotError):
            for number, message in enumerate(messages):
                await process.driver.input.take(f"payer/{process.name}", message, f"{name}.{number}", call=True)
                await asyncio.sleep(log_uniform(self._random, 10, 300) / 1000)
            self._acknowledged.add(name)

    def check_end(self) -> None:
        """Check, once the cluster is idle, that each bill was paid as often as ordered. Raises `Violation`."""
        for name, wanted in self._wanted.items():
            paid = len(self.paid.get(name, ()))
            if paid > wanted or (paid < wanted and name in self._acknowledged):
                raise Violation("I63", f"{name} was paid {paid} times around an undo, and ordered {wanted} times")
