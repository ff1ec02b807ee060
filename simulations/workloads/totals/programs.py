"""The bank of the `totals` workload. Money enters only by `Fund` and `Interest`, and nothing destroys any.

Accounts may be overdrawn. Except for the shape ``cycle``, an account calls only accounts with a higher number.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant import (
    Agent,
    Backoff,
    CallFailed,
    CallTimeout,
    Context,
    NotDone,
    Quantity,
    Rejected,
    Retry,
    WorkflowContext,
    current,
    handler,
    keyed,
    value,
    workflow,
)
from participant.agents.failures.policies import Unhandled

if TYPE_CHECKING:
    from collections.abc import Iterator

OF_ACCOUNTS: Final = (
    *("send", "timer", "call", "two-calls", "call-in-step", "nested-call", "pull", "answer-decides", "rejected-call"),
    *("callee-fails", "half-done", "call-times-out", "cycle", "saga", "harmless-commit", "interest"),
    *("callee-is-dead-letter", "caller-is-dead-letter", "send-is-dead-letter"),
    *(
        "workflow-gets-money",
        "repeated-start",
        "workflow-receives",
        "workflow-receives-call",
        "workflow-receives-early",
    ),
)
OF_WORKFLOWS: Final = (
    *("workflow-calls", "workflow-sends", "rejected-send", "workflow-saga", "workflow-is-dead-letter"),
    *("refunds-by-hand", "calls-child", "starts-child", "rejected-child", "cancelled-child", "continued-child"),
)
MAY_BE_GIVEN_UP: Final = (
    *("send", "timer", "call", "call-in-step", "nested-call", "pull", "answer-decides", "rejected-call"),
    *("callee-fails", "saga", "workflow-saga"),
)
"""The shapes that are also rejected, or cancelled at any moment."""
OF_USERS: Final = ("fund", "rejected-input")
UNCERTAIN: Final = ("commit-before-call", "commit-after-call", "abandons-dead-letter")
"""The only shapes that may cause a doubt."""
_RETRY: Final = Retry(attempts=20, backoff=Backoff(first=0.1, factor=1))
_ENDLESS: Final = Retry(attempts=10_000, backoff=Backoff(first=0.3, factor=1))
_LONG: Final = 3_600


class Fund(msgspec.Struct, frozen=True):
    """Money from outside."""

    cents: int
    pause: float
    is_rejected: bool = False


class Interest(msgspec.Struct, frozen=True):
    """Money from a schedule, which its first payment ends."""

    cents: int
    pause: float


class Deposit(msgspec.Struct, frozen=True):
    """Money from another agent."""

    cents: int
    pause: float = 0
    fails: int = 0
    """The number of attempts that fail."""
    defect: str = ""
    """It becomes a dead letter until the operator has repaired the defect with this name."""
    is_rejected: bool = False


class Withdraw(msgspec.Struct, frozen=True):
    """Takes money out of an account."""

    cents: int


class Take(msgspec.Struct, frozen=True):
    """A withdrawal that succeeds only for an odd amount, and answers whether it has."""

    cents: int


class Forward(msgspec.Struct, frozen=True):
    """Money that its receiver passes on."""

    to: str
    cents: int


class OpenEscrow(msgspec.Struct, frozen=True):
    """Makes a relay start an escrow."""

    to: str
    pause: float


class Paid(msgspec.Struct, frozen=True):
    """A child's notice to its parent."""


class Order(msgspec.Struct, frozen=True):
    """Moves money from `source` to `to` in the way that `shape` names."""

    name: str
    shape: str
    source: str
    to: str
    cents: int
    pause: float
    is_rejected: bool = False
    """An account rejects it after it has moved the money."""


class UncertainOrder(Order, frozen=True):
    """An order with one of the `UNCERTAIN` shapes. A doubt names the type of its message."""


class Restart(msgspec.Struct, frozen=True):
    """Makes an account start an order's payout again, which changes nothing."""

    order: Order


class AbandonedDeposit(Deposit, frozen=True):
    """The call of the shape ``abandons-dead-letter``."""


class Account(Agent, kind="account"):
    """Holds money in two fields."""

    balance = value(int, default=0)
    pockets = keyed(int, int)
    funded = value(int, default=0)
    """All that has entered the bank here. Only the oracle reads it."""
    orders_seen = value(int, default=0)
    failure = _RETRY

    @handler
    async def on_fund(self, ctx: Context, fund: Fund) -> None:
        self.balance += fund.cents
        self.funded += fund.cents
        await ctx.sleep(fund.pause)
        if fund.is_rejected:
            raise Rejected("the cheque has bounced")

    @handler
    async def on_interest(self, ctx: Context, interest: Interest) -> None:
        self.balance += interest.cents
        self.funded += interest.cents
        ctx.cancel_timer("interest")
        await ctx.sleep(interest.pause)

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        pocket = deposit.cents % 3
        self.pockets[pocket] = self.pockets.get(pocket, 0) + deposit.cents
        await _pause(ctx, deposit.pause)
        _fail(ctx, deposit.fails, deposit.defect)
        if deposit.is_rejected:
            raise Rejected("the account is closed")

    @handler
    def on_withdraw(self, ctx: Context, withdraw: Withdraw) -> None:
        self.balance -= withdraw.cents

    @handler
    def on_take(self, ctx: Context, take: Take) -> bool:
        succeeds = take.cents % 2 == 1
        self.balance -= take.cents if succeeds else 0
        return succeeds

    @handler
    def on_forward(self, ctx: Context, forward: Forward) -> None:
        ctx.send(forward.to, Deposit(forward.cents))

    @handler
    def on_restart(self, ctx: Context, restart: Restart) -> None:
        order = restart.order
        ctx.start(payout, order.name, order.to, order.cents, order.pause)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        if order.shape == "harmless-commit" and not ctx.committed:
            self.orders_seen += 1
            await ctx.commit()
        if order.shape == "saga":
            await _book_and_compensate(ctx, order)
        else:
            received = await _pay(ctx, order)
            self.balance += received - order.cents
        with _finishing_once_repaired(ctx):
            await _pause(ctx, order.pause / 2)
            if order.is_rejected:
                raise Rejected("the customer has no licence")

    @handler
    async def on_uncertain_order(self, ctx: Context, order: UncertainOrder) -> None:
        if not ctx.committed:
            self.balance -= order.cents
        if order.shape == "abandons-dead-letter":
            with suppress(CallTimeout, CallFailed):  # it relies on the retry
                await ctx.call(order.to, AbandonedDeposit(order.cents, defect=order.name), timeout=0.2)
            return
        if not ctx.committed:
            if order.shape == "commit-after-call":
                await ctx.call(order.to, Deposit(order.cents))
            await ctx.commit()
        await ctx.sleep(order.pause)
        if order.shape == "commit-before-call":
            await ctx.call(order.to, Deposit(order.cents))


async def _pay(ctx: Context, order: Order) -> int:  # noqa: C901 - a flat match
    """Give away the order's amount, and return how much comes back."""
    to, cents, pause = order.to, order.cents, order.pause
    match order.shape:
        case "send":
            ctx.send(to, Deposit(cents, pause))
        case "send-is-dead-letter":
            ctx.send(to, Deposit(cents, defect=order.name))
        case "timer":
            ctx.after(pause, Forward(to, cents))
        case "interest":
            ctx.every(1, Interest(cents, pause), key="interest")
            return cents
        case "call" | "harmless-commit":
            await _call(ctx, to, Deposit(cents, pause))
        case "cycle":
            await ctx.sleep(pause)
            await _call(ctx, to, Deposit(cents))
        case "two-calls":
            await asyncio.gather(*(_call(ctx, to, Deposit(part, pause / 2)) for part in (1, cents - 1)))
        case "call-in-step":

            async def deposit() -> None:
                await _call(ctx, to, Deposit(cents))

            await ctx.step(deposit, idempotent=True)
        case "nested-call":
            await _call(ctx, f"relay/{order.name}", Forward(to, cents))
        case "pull":
            await _call(ctx, to, Withdraw(cents))
            return 2 * cents
        case "answer-decides":
            return 2 * cents if await _call(ctx, to, Take(cents)) else cents
        case "rejected-call":
            with suppress(Rejected):
                await _call(ctx, to, Deposit(cents, pause, is_rejected=True))
            return cents
        case "callee-fails":
            await _call(ctx, to, Deposit(cents, fails=2))
        case "callee-is-dead-letter":
            await _call(ctx, to, Deposit(cents, defect=order.name))
        case "half-done":
            await _call(ctx, to, Deposit(cents))
            _fail(ctx, 2)
        case "caller-is-dead-letter":
            await _call(ctx, to, Deposit(cents))
            _fail(ctx, 0, order.name)
        case "call-times-out":
            with suppress(CallTimeout):  # it is still delivered
                await ctx.call(to, Deposit(cents, pause + 0.2), timeout=0.1)
        case "workflow-gets-money":
            ctx.start(payout, order.name, to, cents, pause)
        case "repeated-start":
            ctx.start(payout, order.name, to, cents, pause)
            ctx.after(pause * (cents % 4), Restart(order))
        case "workflow-receives":
            ctx.start(escrow, order.name, to, pause)
            ctx.send(f"escrow/{order.name}", Deposit(cents))
        case "workflow-receives-call":
            await _call(ctx, f"relay/{order.name}", OpenEscrow(to, pause))
            await _call(ctx, f"escrow/{order.name}", Deposit(cents))
        case "workflow-receives-early":
            ctx.send(f"escrow/{order.name}", Deposit(cents))
            ctx.start(late_start, order.name, to, pause)
        case _:
            raise AssertionError(order.shape)
    return 0


class Relay(Agent, kind="relay"):
    """Holds no money."""

    failure = _RETRY

    @handler
    async def on_forward(self, ctx: Context, forward: Forward) -> None:
        await _call(ctx, forward.to, Deposit(forward.cents))
        with _finishing_once_repaired(ctx):
            await ctx.sleep(0.3)

    @handler
    def on_open_escrow(self, ctx: Context, request: OpenEscrow) -> None:
        ctx.start(escrow, self.name, request.to, request.pause)


@workflow(failure=_RETRY)
async def payout(ctx: WorkflowContext, to: str, cents: int, pause: float) -> None:
    """Deposit money that the starter has given up."""
    await ctx.sleep(pause)
    await _call(ctx, to, Deposit(cents))
    await ctx.sleep(pause)


@workflow(failure=_RETRY)
async def reporting_payout(ctx: WorkflowContext, to: str, cents: int, pause: float) -> None:
    """Deposit money, and tell the parent."""
    await _call(ctx, to, Deposit(cents))
    ctx.send(f"transfer/{ctx.name}", Paid())
    await _pause(ctx, pause if cents % 3 else 0)


@workflow(failure=_RETRY)
async def refusal(ctx: WorkflowContext, cents: int, pause: float) -> None:
    """Refuse money that the starter offers."""
    await ctx.sleep(pause)
    raise Rejected(f"{cents} cents are too few")


@workflow(failure=_RETRY)
async def hold(ctx: WorkflowContext, to: str, cents: int, pause: float) -> None:
    """Deposit money, and take it back slowly when cancelled."""
    async with ctx.saga() as saga:
        await saga.call(to, Deposit(cents), compensate=Withdraw(cents))
        try:
            await ctx.sleep(_LONG)
        except asyncio.CancelledError:
            await ctx.sleep(pause)
            raise


@workflow(failure=_RETRY)
async def escrow(ctx: WorkflowContext, to: str, pause: float) -> None:
    """Pass on a deposit."""
    deposit = await ctx.receive(Deposit)
    await ctx.sleep(pause)
    ctx.send(to, deposit)
    await ctx.sleep(pause)


@workflow(failure=_RETRY)
async def late_start(ctx: WorkflowContext, to: str, pause: float) -> None:
    """Start an escrow after its deposit has arrived."""
    await ctx.sleep(pause)
    await ctx.start(escrow, ctx.name, to, pause)


@workflow(failure=_RETRY)
async def transfer(ctx: WorkflowContext, order: Order) -> None:
    """Withdraw, and deposit in the way that the order names."""
    if order.shape == "workflow-saga":
        await _book_and_compensate(ctx, order)
        return
    to, cents, pause = order.to, order.cents, order.pause
    await _call(ctx, order.source, Withdraw(cents))
    match order.shape:
        case "workflow-calls" | "workflow-is-dead-letter":
            await ctx.sleep(pause)
            _fail(ctx, 0, order.name if order.shape == "workflow-is-dead-letter" else "")
            await _call(ctx, to, Deposit(cents))
        case "refunds-by-hand":
            try:
                await _call(ctx, to, Deposit(cents, is_rejected=True))
            except Rejected:
                await ctx.step(_open_refund, order.name, idempotent=True, retry=_ENDLESS)
                await _call(ctx, order.source, Deposit(cents))
            return
        case "workflow-sends":
            ctx.send(to, Deposit(cents, pause))
        case "rejected-send":
            ctx.send(to, Deposit(cents, is_rejected=True))
            await _call(ctx, to, Deposit(cents))  # it waits behind the send
        case "calls-child":
            await ctx.call_workflow(payout, ctx.name, to, cents, pause)
        case "starts-child":
            await ctx.start(payout, ctx.name, to, cents, pause)
        case "rejected-child":
            child = await ctx.start(refusal, ctx.name, cents, pause)
            with suppress(Rejected):
                await child.result()
            await _call(ctx, order.source, Deposit(cents))
        case "cancelled-child":
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await ctx.call_workflow(hold, ctx.name, to, cents, 2 * pause)
            await _call(ctx, order.source, Deposit(cents))
            return  # the child is still cleaning up
        case "continued-child":
            waiting = asyncio.ensure_future(ctx.call_workflow(reporting_payout, ctx.name, to, cents, pause))
            try:
                await ctx.receive(Paid)
            finally:
                waiting.cancel()
            await ctx.sleep(pause)
            # The child continues. If it has ended before its cancellation, this gets its saved result.
            await ctx.call_workflow(reporting_payout, ctx.name, to, cents, pause)
        case _:
            raise AssertionError(order.shape)
    await ctx.sleep(pause)


async def _open_refund(name: str) -> None:
    """Fail until the workflow has been cancelled, and an operator has retried its dead letter."""
    agent = cast("Any", current().host.agent)
    if not agent.is_repaired(f"transfer/{name} has"):
        agent.wants_cancellation()
        raise NotDone("the refund service is down")


@contextmanager
def _finishing_once_repaired(ctx: Context) -> Iterator[None]:
    """Stand for the deploy that follows a stop: the handler then commits instead of being rejected or cancelled."""
    try:
        yield
    except (Rejected, asyncio.CancelledError) as ending:
        is_given_up = isinstance(ending, Rejected) or ctx.cancelled
        if not (is_given_up and cast("Any", ctx.host.agent).is_repaired(f"{ctx.self_id} has stopped")):
            raise


async def _book_and_compensate(ctx: Context, order: Order) -> None:
    cents = order.cents
    with suppress(Rejected):
        async with ctx.saga() as saga:
            await saga.call(order.to, Withdraw(cents), compensate=Deposit(cents, order.pause))
            await saga.call(order.to, Deposit(cents, order.pause, is_rejected=True), compensate=Withdraw(cents))


async def _call(ctx: Context, target: str, message: object) -> Any:  # noqa: ANN401 - the handler's answer
    return await ctx.call(target, message, timeout=None)


async def _pause(ctx: Context, seconds: float) -> None:
    if seconds:
        await ctx.sleep(seconds)


def _fail(ctx: Context, attempts: int, defect: str = "") -> None:
    if ctx.attempt <= attempts:
        raise ConnectionError("an outage")
    reason = f"the defect of order {defect}."
    if defect and not cast("Any", ctx.host.agent).is_repaired(reason):
        raise Unhandled(reason)


CLASSES: Final[tuple[type[Agent], ...]] = (
    *(Account, Relay, transfer),
    *(payout, reporting_payout, refusal, hold, escrow, late_start),
)
MONEY: Final = Quantity(
    {Account: ["balance", "pockets"]},
    {
        Fund: lambda fund: fund.cents,
        Interest: lambda interest: interest.cents,
        Deposit: lambda deposit: deposit.cents,
        Withdraw: lambda withdraw: -withdraw.cents,
        Take: lambda take, taken: -take.cents if taken else 0,
        Forward: lambda forward: forward.cents,
        payout: lambda _to, cents, _pause: cents,
        reporting_payout: lambda _to, cents, _pause: cents,
        refusal: lambda cents, _pause: cents,
        hold: lambda _to, cents, _pause: cents,
    },
)
