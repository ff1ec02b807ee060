"""A worker. The first argument of `serve` is on standard input, the others on the command line.

The new release adds a kind, a handler, a message field and a state field. It also edits the cart's handler, whose turns
are open at each deploy, in ways that hold no turn: an argument gets a field, ``repeatable`` steps are added, removed
and moved, and `ctx.patched` adds a payment. No payment is repeatable or has a resolver.
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import sys
import time
from dataclasses import dataclass, make_dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from participant import Agent, Context, Participant, handler, keyed, message, value
from simulations.processes.chaos.routine.workflows import release_of

FULL_REFUND: Final = 900
PARTIAL_REFUND: Final = 5
_REFUND_SECONDS: Final = 1.0


@dataclass(frozen=True)
class Order:
    """Asks a cart for three payments: a deposit, the balance and a fee."""

    name: str
    step_seconds: tuple[float, float, float]
    promotion: bool
    """A feature flag. With it, the new release sends messages that the old one cannot read."""
    insured: bool = False
    """A feature flag. With it, the new release pays a premium, which the old one could not replay."""


@dataclass(frozen=True)
class Charge:
    """The argument of a payment."""

    payment: str
    seconds: float


_ChargeWithNote: Final = make_dataclass(
    "Charge", [("note", str, "")], bases=(Charge,), namespace={"__module__": __name__}, frozen=True
)
"""`Charge` as the new release defines it."""


@dataclass(frozen=True)
class Refund:
    """Refund an order in full."""

    order: str


@message("Refund")
@dataclass(frozen=True)
class PartialRefund:
    """`Refund` with a new field. A worker that ignored the field would pay too much."""

    order: str
    cents: int = FULL_REFUND


@dataclass(frozen=True)
class Voucher:
    """A message for the new handler."""

    order: str


@dataclass(frozen=True)
class Audit:
    """A message for the new kind."""

    order: str


@dataclass(frozen=True)
class ShowRecords:
    """Asks an agent how often it has handled each message."""


class ShopAgent(Agent, kind="shop"):
    """The base of all kinds. The bank is a file with one line for each payment."""

    records = keyed(str, int)

    def __init__(self, name: str, bank: Path) -> None:
        super().__init__(name)
        self._customer = name
        self._bank = bank

    @handler
    def on_show(self, _ctx: Context, _show: ShowRecords) -> dict[str, int]:
        """Return the records."""
        return self._all_records()

    def _all_records(self) -> dict[str, int]:
        return dict(self.records.items())

    def _record(self, name: str) -> None:
        self.records[name] = self.records.get(name, 0) + 1

    def _book(self, payment: str, cents: int) -> None:
        with self._bank.open("a", encoding="utf-8") as ledger:
            ledger.write(f"{payment} {cents}\n")

    async def _pay(self, payment: str, cents: int, seconds: float) -> None:
        self._book(payment, cents)
        await asyncio.sleep(seconds)

    def _pay_in_thread(self, payment: str, cents: int, seconds: float) -> None:
        self._book(payment, cents)
        time.sleep(seconds)

    async def _refund(self, ctx: Context, order: str, cents: int) -> None:
        await ctx.step(self._pay, f"{order}/refund", cents, _REFUND_SECONDS)
        self._record(f"{order}/refund")


class Cart(ShopAgent, kind="cart"):
    """The cart of the old release."""

    @handler
    async def on_order(self, ctx: Context, order: Order) -> str:
        """Make the payments. Returns the release that has committed the turn, or "patched" if it paid a premium."""
        paid_premium = await self._make_payments(ctx, order)
        self._record(order.name)
        release = self._finish(ctx, order)
        return "patched" if paid_premium else release

    async def _make_payments(self, ctx: Context, order: Order) -> bool:
        """Return whether the payments included a premium."""
        await ctx.step(self._look_up, "rates", repeatable=True)
        await ctx.step(self._look_up, "stock", repeatable=True)
        await ctx.step(self._charge, Charge(f"{order.name}/deposit", order.step_seconds[0]))
        await self._pay_rest(ctx, order)
        return False

    async def _pay_rest(self, ctx: Context, order: Order) -> None:
        _, balance_seconds, fee_seconds = order.step_seconds
        fee = Charge(f"{order.name}/fee", fee_seconds)
        sent_at = time.time()
        await asyncio.gather(
            ctx.step(partial(self._pay_in_thread, f"{order.name}/balance", 1, balance_seconds)),
            ctx.step(lambda: self._charge(fee, sent_at)),
        )
        # A drain suspends the turn here, so that the next release replays all its payments.
        await ctx.step(self._look_up, "delivery", repeatable=True)

    async def _charge(self, charge: Charge, _sent_at: float = 0.0) -> None:
        await self._pay(charge.payment, 1, charge.seconds)

    async def _look_up(self, topic: str) -> str:
        return topic

    def _finish(self, ctx: Context, order: Order) -> str:
        ctx.send(f"till/{self._customer}", Refund(order.name))
        return "old"


class NewCart(Cart, kind="cart"):
    """Has edited payments, and a new state field, which old workers must preserve."""

    points = value(int, default=0)

    async def _make_payments(self, ctx: Context, order: Order) -> bool:
        pays_premium = order.insured and ctx.patched("premium")
        if pays_premium:
            await ctx.step(self._pay, f"{order.name}/premium", 1, 0.0)
        await ctx.step(self._look_up, "fraud", repeatable=True)
        await ctx.step(self._charge, _ChargeWithNote(f"{order.name}/deposit", order.step_seconds[0]))
        await ctx.step(self._look_up, "rates", repeatable=True)
        await self._pay_rest(ctx, order)
        return pays_premium

    def _finish(self, ctx: Context, order: Order) -> str:
        self.points += 1
        ctx.send(f"auditor/{self._customer}", Audit(order.name))
        if order.promotion:
            ctx.send(f"till/{self._customer}", PartialRefund(order.name, PARTIAL_REFUND))
            ctx.send(f"till/{self._customer}", Voucher(order.name))
        else:
            ctx.send(f"till/{self._customer}", PartialRefund(order.name))
        return "new"

    def _all_records(self) -> dict[str, int]:
        return {**super()._all_records(), f"{self.id}/points": self.points}


class Till(ShopAgent, kind="till"):
    """The till of the old release."""

    @handler
    async def on_refund(self, ctx: Context, refund: Refund) -> None:
        """Pay everything back."""
        await self._refund(ctx, refund.order, FULL_REFUND)


class NewTill(ShopAgent, kind="till"):
    """Has the new message field and the new handler."""

    @handler
    async def on_refund(self, ctx: Context, refund: PartialRefund) -> None:
        """Pay the given amount back."""
        await self._refund(ctx, refund.order, refund.cents)

    @handler
    def on_voucher(self, _ctx: Context, voucher: Voucher) -> None:
        """Count the message."""
        self._record(f"{voucher.order}/voucher")


class Auditor(ShopAgent, kind="auditor"):
    """The new kind."""

    @handler
    def on_audit(self, _ctx: Context, audit: Audit) -> None:
        """Count the message."""
        self._record(f"{audit.order}/audit")


_RELEASES: Final[dict[str, tuple[type[ShopAgent], ...]]] = {"old": (Cart, Till), "new": (NewCart, NewTill, Auditor)}


async def serve(settings: dict[str, Any], bank: str, release: str, style: str) -> None:
    """Print the worker's id once it has joined, and work until SIGTERM.

    With the style ``run``, Cleancut handles the signal. With ``block``, the program leaves its ``async with`` block, as
    a web server does.
    """
    hosts: dict[type[Agent], Any] = {cls: partial(cls, bank=Path(bank)) for cls in _RELEASES[release]}
    hosts.update((kind, kind) for kind in release_of(Path(bank), is_new=release == "new").kinds)
    worker = Participant(hosts=hosts, **settings)
    async with worker:
        await worker.wait_member()
        sys.stdout.write(f"{worker.id}\n")
        if style == "run":
            await worker.run()
        else:
            terminated = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
            await terminated.wait()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    asyncio.run(serve(json.loads(sys.stdin.readline()), *sys.argv[1:]))
