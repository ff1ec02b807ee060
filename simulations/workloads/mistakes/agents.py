"""The shop of the `mistakes` workload, and its handlers.

Each handler is meant to pay for an order once, and to add the receipt to the order's notes once. It makes one mistake
unless `Shop.is_corrected`. The correction is the one that the error recommends.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant import Agent, Backoff, Context, Rejected, Retry, handler, keyed, value
from simulations.workloads.mistakes.bank import receipt_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from simulations.workloads.mistakes.bank import Bank

ORDERS_PER_SHOP: Final = 4
_ROWS: Final = 150
_FIRST_ROW: Final = 70
"""The orders' rows are far from both ends of the table, where a check that only takes samples does not look."""


class Order(msgspec.Struct, frozen=True):
    """Asks a shop for one payment."""

    shop: str
    number: int

    @property
    def name(self) -> str:
        """Identifies it at the bank."""
        return f"{self.shop}-{self.number}"


class PayLater(msgspec.Struct, frozen=True):
    """The shop has no handler for it."""


class NoteReceipt(msgspec.Struct, frozen=True):
    """Finishes an order that is paid."""

    number: int
    receipt: str


class Status(StrEnum):
    """Comes back as plain text where `Any` is declared."""

    ACCEPTED = "accepted"


@dataclass(frozen=True)
class Mistake:
    """A handler, and what must be in the error that stops it."""

    name: str
    handle: Callable[[Shop, Context, Order], Awaitable[None]]
    remedy: str
    is_deep: bool = False
    """Whether the notes are rows of one large value, instead of entries of a keyed field."""
    finishes_later: bool = False
    """Whether the handler leaves the notes to a `NoteReceipt`."""


class Shop(Agent, kind="shop"):
    """Handles its orders with the handler of one `Mistake`."""

    failure = Retry(attempts=4, backoff=Backoff(first=0.05))
    entries = keyed(int, list[str])
    rows = value(list[list[str]], default=[])
    details = keyed(int, dict[str, Any])
    finished = keyed(int, bool)

    def __init__(self, name: str, bank: Bank, mistake: Mistake, *, is_corrected: bool) -> None:
        super().__init__(name)
        self.bank = bank
        self.mistake = mistake
        self.is_corrected = is_corrected
        self._cached_notes: dict[int, list[str]] = {}

    @property
    def cached_notes(self) -> dict[int, list[str]]:
        """References into the state. Only a private attribute may keep them."""
        return self._cached_notes

    def __cleancut_program__(self) -> tuple[object, ...]:
        # Both releases share this class, so its code cannot tell them apart.
        return (self.is_corrected,)

    def on_start(self, _ctx: Context) -> None:  # type: ignore[override]  # it never awaits
        if self.mistake.is_deep:
            self.rows = [[] for _ in range(_ROWS)]
        else:
            self.entries.update({number: [] for number in range(ORDERS_PER_SHOP)})

    def notes(self, number: int) -> list[str]:
        """Read an order's notes from the state."""
        if self.mistake.is_deep:
            return self.rows[_FIRST_ROW + number]
        return self.entries[number]

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Run the handler."""
        await self.mistake.handle(self, ctx, order)
        if not self.mistake.finishes_later:
            self.finished[order.number] = True

    @handler
    def on_note_receipt(self, _ctx: Context, note: NoteReceipt) -> None:
        """Finish the order."""
        self.notes(note.number).append(note.receipt)
        self.finished[note.number] = True

    async def pay(self, order: Order, *, token: str) -> str:
        """A correct step function."""
        return await self.bank.pay(order.name, token)


async def _change_in_step(shop: Shop, ctx: Context, order: Order) -> None:
    async def pay(order: Order, *, token: str) -> str:
        notes = shop.notes(order.number)
        receipt = await shop.pay(order, token=token)
        if order.number >= ORDERS_PER_SHOP // 2:
            notes = shop.notes(order.number)  # after a rollback, this is another object
        if not shop.is_corrected:
            notes.append(receipt)
        return receipt

    receipt = await ctx.step(pay, order, idempotent=True)
    if shop.is_corrected:
        shop.notes(order.number).append(receipt)
    await _use_unreliable_service(ctx, order)


async def _assign_in_step(shop: Shop, ctx: Context, order: Order) -> None:
    async def pay(order: Order, *, token: str) -> str:
        receipt = await shop.pay(order, token=token)
        if not shop.is_corrected:
            shop.entries[order.number] = [receipt]
        return receipt

    receipt = await ctx.step(pay, order, idempotent=True)
    if shop.is_corrected:
        shop.entries[order.number] = [receipt]
    await _use_unreliable_service(ctx, order)


async def _change_kept_reference(shop: Shop, ctx: Context, order: Order) -> None:
    if shop.is_corrected or not shop.cached_notes:
        shop.cached_notes.update({number: shop.notes(number) for number in range(ORDERS_PER_SHOP)})
    receipt = await ctx.step(shop.pay, order, idempotent=True)
    shop.cached_notes[order.number].append(receipt)
    await _use_unreliable_service(ctx, order)


async def _return_enum(shop: Shop, ctx: Context, order: Order) -> None:
    async def pay(order: Order, *, token: str) -> dict[str, Any]:
        return {"receipt": await shop.pay(order, token=token), "status": _accepted(shop)}

    result = await ctx.step(pay, order, idempotent=True)
    await _use_unreliable_service(ctx, order)
    if _is_accepted(shop, result["status"]):
        shop.notes(order.number).append(result["receipt"])


async def _store_enum(shop: Shop, ctx: Context, order: Order) -> None:
    if not ctx.committed:
        shop.details[order.number] = {"receipt": await ctx.step(shop.pay, order, idempotent=True)}
        shop.details[order.number]["status"] = _accepted(shop)
        await ctx.commit()
    await _use_unreliable_service(ctx, order)
    details = shop.details[order.number]
    if _is_accepted(shop, details["status"]):
        shop.notes(order.number).append(details["receipt"])


async def _commit_again(shop: Shop, ctx: Context, order: Order) -> None:
    if not (shop.is_corrected and ctx.committed):
        shop.notes(order.number).append(receipt_of(order.name))
        await ctx.commit()
    await asyncio.sleep(0.3)  # a restart now finds no record of what comes next
    await ctx.step(shop.pay, order, idempotent=True)


async def _commit_beside_task(shop: Shop, ctx: Context, order: Order) -> None:
    has_paid = asyncio.Event()

    async def pay_and_note() -> None:
        receipt = await ctx.step(shop.pay, order, idempotent=True)
        has_paid.set()
        await asyncio.sleep(0.3)
        shop.notes(order.number).append(receipt)

    if not (ctx.committed and shop.notes(order.number)):
        payment = asyncio.create_task(pay_and_note())
        if shop.is_corrected:
            await payment
        else:
            await has_paid.wait()
        await ctx.commit()
        await payment
    await _use_unreliable_service(ctx, order)


async def _forget_await(shop: Shop, ctx: Context, order: Order) -> None:
    payment = ctx.step(shop.pay, order, idempotent=True)
    if shop.is_corrected:
        await payment
    shop.notes(order.number).append(receipt_of(order.name))
    await _use_unreliable_service(ctx, order)


async def _misspell_field(shop: Shop, ctx: Context, order: Order) -> None:
    if not ctx.committed:
        rows = [list(row) for row in shop.rows]
        rows[_FIRST_ROW + order.number].append(receipt_of(order.name))
        setattr(shop, "rows" if shop.is_corrected else "row", rows)
        await ctx.commit()
    await ctx.step(shop.pay, order, idempotent=True)


async def _set_unhandled_timer(shop: Shop, ctx: Context, order: Order) -> None:
    if not shop.is_corrected:
        ctx.after("1d", PayLater())
        return
    shop.notes(order.number).append(await ctx.step(shop.pay, order, idempotent=True))


async def _send_and_reject(shop: Shop, ctx: Context, order: Order) -> None:
    receipt = await ctx.step(shop.pay, order, idempotent=True)
    ctx.send(ctx.self_id, NoteReceipt(order.number, receipt))
    if not shop.is_corrected:
        raise Rejected("the order is sold out")


async def _await_timer(shop: Shop, ctx: Context, order: Order) -> None:
    receipt = await ctx.step(shop.pay, order, idempotent=True)
    timer = ctx.after(0.1, NoteReceipt(order.number, receipt))
    if not shop.is_corrected:
        await timer


async def _change_argument(shop: Shop, ctx: Context, order: Order) -> None:
    async def pay(order: Order, receipts: list[str], *, token: str) -> list[str]:
        filled = [] if shop.is_corrected else receipts
        filled.append(await shop.pay(order, token=token))
        return filled

    receipts: list[str] = []
    returned = await ctx.step(pay, order, receipts, idempotent=True)
    shop.notes(order.number).extend(returned if shop.is_corrected else receipts)
    await _use_unreliable_service(ctx, order)


async def _hide_payee(shop: Shop, ctx: Context, order: Order) -> None:
    async def pay(payee: Iterator[str], *, token: str) -> str:
        return await shop.bank.pay(next(payee), token)

    # Like a folder of payment orders, the list loses those that are paid.
    payees = [f"{order.name} fee", order.name]
    unpaid = [payee for payee in payees if payee not in shop.bank.payments] or [order.name]
    receipt = ""
    for payee in payees if shop.is_corrected else unpaid:
        options: dict[str, Any] = {"intent": payee} if shop.is_corrected else {}
        receipt = await ctx.step(partial(pay, itertools.repeat(payee)), idempotent=True, **options)
        await _use_unreliable_service(ctx, order)
    shop.notes(order.number).append(receipt)


async def _use_unreliable_service(ctx: Context, order: Order) -> None:
    """Leave time for a fault, and fail the first attempt of every second order."""
    await asyncio.sleep(0.1)
    if order.number % 2 and ctx.attempt == 1:
        raise ConnectionError("the service is unavailable")


def _accepted(shop: Shop) -> str:
    if shop.is_corrected:
        return Status.ACCEPTED.value
    return Status.ACCEPTED


def _is_accepted(shop: Shop, status: object) -> bool:
    if shop.is_corrected:
        return status == Status.ACCEPTED.value
    return status is Status.ACCEPTED


MISTAKES: Final = (
    Mistake("step-changes", _change_in_step, "change the state in the handler"),
    Mistake("step-changes-deep", _change_in_step, "change the state in the handler", is_deep=True),
    Mistake("step-assigns", _assign_in_step, "change the state in the handler"),
    Mistake("kept-reference", _change_kept_reference, "Read self.entries in each turn"),
    Mistake("kept-reference-deep", _change_kept_reference, "Read self.rows in each turn", is_deep=True),
    Mistake("enum-result", _return_enum, ".value"),
    Mistake("enum-state", _store_enum, ".value"),
    Mistake("commit-again", _commit_again, "ctx.committed"),
    Mistake("commit-beside-task", _commit_beside_task, "Commit after the other tasks"),
)
RARE_MISTAKES: Final = (
    Mistake("no-await", _forget_await, "Add `await`"),
    Mistake("misspelled-field", _misspell_field, "value(...)", is_deep=True),
    Mistake("unhandled-timer", _set_unhandled_timer, "@handler"),
    Mistake("send-and-reject", _send_and_reject, "ctx.commit()", finishes_later=True),
    Mistake("awaited-timer", _await_timer, "Remove `await`", finishes_later=True),
    Mistake("changed-argument", _change_argument, "Return the new value"),
    Mistake("hidden-payee", _hide_payee, "intent="),
)
