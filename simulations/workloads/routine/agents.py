"""The agents of the shop that the `routine` workload simulates, in an old and a new release.

A cart handles an order in several steps, and then asks a till for a refund. No payment is repeatable or has a resolver,
so an interrupted one needs an operator. `Options.additions` says what the new release adds.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant import Agent, Context, current, handler, keyed, message, migration, value
from participant.agents.steps.rules import WithSteps
from simulations.oracles.routine import FULL_REFUND, PARTIAL_REFUND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from simulations.oracles.routine import RoutineOracle

_REFUND_SECONDS: Final = 0.2
SHAPES: Final = ("sequence", "parallel", "call", "tool", "sub-agent")
"""How a turn combines its payments. ``call`` has calls in between, and the last two nest them in an outer step."""
_OUTER_STEPS: Final[dict[str, dict[str, Any]]] = {
    "tool": {"resolve": WithSteps(lambda _: False)},  # must finish, with all its payments
    "sub-agent": {"repeatable": True},  # may be suspended between two payments
}


class Order(msgspec.Struct, frozen=True):
    """An order, and how its turn runs."""

    name: str
    step_seconds: tuple[float, ...]
    shape: str
    """One of `SHAPES`."""


class CheckStock(msgspec.Struct, frozen=True):
    """A call from a cart to the stock."""


class Refund(msgspec.Struct, frozen=True):
    """Refund an order in full."""

    order: str


@message("Refund")
class PartialRefund(msgspec.Struct, frozen=True):
    """`Refund` with a new field. A worker that ignored the field would pay too much."""

    order: str
    cents: int = FULL_REFUND


class Voucher(msgspec.Struct, frozen=True):
    """A message for the new handler."""

    order: str


class Audit(msgspec.Struct, frozen=True):
    """A message for the new kind, or for a tally."""

    order: str


class ShopAgent(Agent, kind="shop"):
    """The base of all kinds. `additions` is empty in the old release."""

    def __init__(self, name: str, oracle: RoutineOracle, additions: Sequence[str]) -> None:
        super().__init__(name)
        self._oracle = oracle
        self._additions = additions

    async def _pay(self, payment: str, cents: int, seconds: float) -> None:
        self._oracle.payment_started(payment, cents)
        await asyncio.sleep(seconds)


class Cart(ShopAgent, kind="cart"):
    """Understands the same messages in both releases, so it never has a reason to wait for code."""

    orders = keyed(str, bool)
    """For each finished order: whether the new release committed its turn."""

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Make the order's payments, and send its follow-up messages."""

        async def pay(index: int) -> None:
            await current().step(self._pay, f"{order.name}/{index}", 1, order.step_seconds[index])

        async def pay_in_sequence() -> None:
            for index in range(len(order.step_seconds)):
                await pay(index)
                if order.shape == "call":
                    await ctx.call("stock/main", CheckStock(), timeout=None)

        if order.shape == "parallel":
            await asyncio.gather(*map(pay, range(len(order.step_seconds))))
        elif order.shape in _OUTER_STEPS:
            await ctx.step(pay_in_sequence, **_OUTER_STEPS[order.shape])
        else:
            await pay_in_sequence()
        self._finish(ctx, order.name)

    def _finish(self, ctx: Context, order: str) -> None:
        self.orders[order] = bool(self._additions)
        till = f"till/{order}"
        if "message-field" in self._additions:
            ctx.send(till, PartialRefund(order, PARTIAL_REFUND))
        else:
            ctx.send(till, Refund(order))
        if "handler" in self._additions:
            ctx.send(till, Voucher(order))
        if "kind" in self._additions:
            ctx.send(f"auditor/{order}", Audit(order))
        if "state-version" in self._additions:
            # Any worker can start a tally, so both versions occur. Two orders share one.
            ctx.send(f"tally/{int(order[1:]) // 2}", Audit(order))


class CartWithPoints(Cart, kind="cart"):
    """Has a new state field, which old workers must preserve."""

    points = value(int, default=0)

    def _finish(self, ctx: Context, order: str) -> None:
        super()._finish(ctx, order)
        self.points += 1


class Stock(ShopAgent, kind="stock"):
    """Lets turns wait for an agent on another worker."""

    @handler
    def on_check(self, _ctx: Context, _check: CheckStock) -> bool:
        """Everything is in stock."""
        return True


class Recorder(ShopAgent, kind="recorder"):
    """The base of the kinds that get follow-up messages."""

    handled = keyed(str, int)
    """How often each follow-up message was handled."""

    def _record(self, name: str) -> None:
        self.handled[name] = self.handled.get(name, 0) + 1

    async def _refund(self, ctx: Context, order: str, cents: int) -> None:
        await ctx.step(self._pay, f"{order}/refund", cents, _REFUND_SECONDS)
        self._record(f"{order}/refund")


class Till(Recorder, kind="till"):
    """The till of the old release."""

    @handler
    async def on_refund(self, ctx: Context, refund: Refund) -> None:
        """Pay everything back."""
        await self._refund(ctx, refund.order, FULL_REFUND)


class PartialTill(Recorder, kind="till"):
    """Knows the new message field."""

    @handler
    async def on_refund(self, ctx: Context, refund: PartialRefund) -> None:
        """Pay the given amount back."""
        await self._refund(ctx, refund.order, refund.cents)


class _Vouchers(Recorder, kind="till"):
    @handler
    def on_voucher(self, _ctx: Context, voucher: Voucher) -> None:
        self._record(f"{voucher.order}/voucher")


class VoucherTill(Till, _Vouchers, kind="till"):
    """Has the new handler."""


class PartialVoucherTill(PartialTill, _Vouchers, kind="till"):
    """Has the new message field and the new handler."""


class Auditor(Recorder, kind="auditor"):
    """The new kind."""

    @handler
    def on_audit(self, _ctx: Context, audit: Audit) -> None:
        """Count the message."""
        self._record(f"{audit.order}/audit")


class Tally(Recorder, kind="tally"):
    """The kind whose state version the new release raises."""

    @handler
    def on_audit(self, _ctx: Context, audit: Audit) -> None:
        """Count the message."""
        self._record(f"{audit.order}/tally")


class MigratedTally(Tally, kind="tally", state_version=2):
    """Old workers can only carry this state."""

    @staticmethod
    @migration(1)
    def _unchanged(state: dict[str, Any]) -> dict[str, Any]:
        return state


def classes_with(additions: Sequence[str], *, tallies: bool = True) -> tuple[type[ShopAgent], ...]:
    """The agent classes of the release that has these additions. `tallies`: the run uses that kind."""
    classes: list[type[ShopAgent]] = [Stock, CartWithPoints if "state-field" in additions else Cart]
    if "handler" in additions:
        classes.append(PartialVoucherTill if "message-field" in additions else VoucherTill)
    else:
        classes.append(PartialTill if "message-field" in additions else Till)
    if "kind" in additions:
        classes.append(Auditor)
    if tallies:
        classes.append(MigratedTally if "state-version" in additions else Tally)
    return tuple(classes)
