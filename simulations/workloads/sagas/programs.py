"""The workflows of the `sagas` workload, written as for any other workflow engine. All share their saga's name."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant import Agent, Backoff, Context, Rejected, Retry, WorkflowContext, handler, workflow
from simulations.workloads.sagas import exact_block
from simulations.workloads.sagas.plans import (
    BLOCK_SHAPES,
    CANCELLING_SHAPES,
    EXACT_SHAPES,
    REMINDING_SHAPES,
    STAYING_SHAPES,
    Plan,
)

if TYPE_CHECKING:
    from simulations.workloads.sagas.oracle import Booking

_RETRY: Final = Retry(attempts=8, backoff=Backoff(first=0.2, factor=1))
_STEP_RETRY: Final = Retry(attempts=2, backoff=Backoff(first=0.2))
_LONG_RETRY: Final = Retry(attempts=50, backoff=Backoff(first=0.3, factor=1))


class ReturnCar(msgspec.Struct, frozen=True):
    """Asks another agent to compensate."""


class Deposit(msgspec.Struct, frozen=True):
    """Asks a guarantor to hold a deposit."""

    pause: float


class ReturnDeposit(msgspec.Struct, frozen=True):
    """Compensates for a `Deposit`."""


@workflow(failure=_RETRY)
async def saga(ctx: WorkflowContext, plan: Plan) -> None:
    """Run a plan, and tell the oracle what the result promises."""
    booking = _booking(ctx)
    booking.trace("runs")
    booking.result = None
    has_stay = plan.shape in STAYING_SHAPES
    try:
        if plan.shape in {*BLOCK_SHAPES, *EXACT_SHAPES}:
            items = await _trip_with_block(ctx, plan)
        else:
            items = await (_stay_or_refund(ctx, plan) if has_stay else _trip(ctx, plan))
    except Rejected:
        booking.rejected()
        raise
    await _book(ctx, "invoice")
    booking.ended({*items, "invoice"})


# --- errors -----------------------------------------------------------------------------------------------------------


async def _trip(ctx: WorkflowContext, plan: Plan) -> set[str]:
    await _book(ctx, "car")
    await _pause(ctx, plan.pauses[0])
    if plan.shape in {"background", "flag"}:
        return await _fly_in_background(ctx, plan)
    if plan.shape == "deadline":
        return await _fly_before_deadline(ctx, plan)
    if plan.shape == "group":
        await ctx.call_workflow(weekend, ctx.name, plan)
        return {"car"}
    if plan.shape == "finally":
        try:
            await _book_flight(ctx, plan)
        finally:
            await _compensate(ctx, plan)
        return {"flight"}
    try:
        await _book_flight(ctx, plan)
    except (ConnectionError, Rejected) as error:
        if plan.shape == "inspect":
            await ctx.step(_booking(ctx).look_up, repeatable=True)
        elif plan.shape != "unguarded":
            await _compensate(ctx, plan)
        if plan.shape == "reject":
            raise Rejected("there is no flight") from error
        if plan.shape != "fallback":
            raise
        await _book(ctx, "train")
        return {"train"}
    return {"car", "flight"}


async def _fly_in_background(ctx: WorkflowContext, plan: Plan) -> set[str]:
    news: asyncio.Queue[str] = asyncio.Queue()

    async def fly() -> None:
        try:
            await _book_flight(ctx, plan)
        except ConnectionError, Rejected:
            news.put_nowait("failed")
            raise
        news.put_nowait("booked")

    flying = asyncio.create_task(fly())
    items = {"car", "flight"}
    try:
        if plan.shape == "background":
            await _pause(ctx, plan.pauses[1])
            await _book(ctx, "hotel")
            await _book(ctx, "tour")
            items |= {"hotel", "tour"}
        elif await news.get() == "failed":
            await _compensate(ctx, plan)
        await flying
    finally:
        flying.cancel()  # asyncio would log the error of an interrupted run
    return items


async def _fly_before_deadline(ctx: WorkflowContext, plan: Plan) -> set[str]:
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            await ctx.step(_booking(ctx).ask_for_standby, idempotent=True, retry=_LONG_RETRY)
    await _compensate(ctx, plan)
    return set()


@workflow(on_cancel="wait")
async def weekend(ctx: WorkflowContext, plan: Plan) -> None:
    """Book a room beside a payment that is declined, and give the room back."""

    async def pay() -> None:
        await ctx.sleep(plan.pauses[1] + 0.01)
        raise Rejected("the card is declined")

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step(_booking(ctx).book_slowly, "room", idempotent=True))
            group.create_task(pay())
    except* Rejected:
        await _cancel(ctx, "room")


async def _book_flight(ctx: WorkflowContext, plan: Plan) -> None:
    match plan.flight_by:
        case "child":
            await ctx.call_workflow(flight, ctx.name)
        case "retried-step":
            await ctx.step(_booking(ctx).book, "flight", idempotent=True, retry=_STEP_RETRY)
        case _:
            await _book(ctx, "flight")


async def _compensate(ctx: WorkflowContext, plan: Plan) -> None:
    await _pause(ctx, plan.pauses[1])
    match plan.compensate_by:
        case "send":
            ctx.send(f"garage/{ctx.name}", ReturnCar())
        case "call":
            await ctx.call(f"garage/{ctx.name}", ReturnCar(), timeout=None)
        case "start":
            await ctx.start(car_return, ctx.name)
        case _:
            await _cancel(ctx, "car")
    await _pause(ctx, plan.pauses[2])


@workflow
async def flight(ctx: WorkflowContext) -> None:
    """Book the flight, or end with a rejection."""
    try:
        await _book(ctx, "flight")
    except ConnectionError as error:
        raise Rejected("there is no flight") from error


@workflow
async def car_return(ctx: WorkflowContext) -> None:
    """Compensate for a parent that does not wait."""
    await _cancel(ctx, "car")


class Garage(Agent, kind="garage"):
    """Compensates when it is sent a message or called."""

    @handler
    async def on_return_car(self, ctx: Context, _return_car: ReturnCar) -> None:
        await _cancel(ctx, "car")


# --- children ---------------------------------------------------------------------------------------------------------


async def _stay_or_refund(ctx: WorkflowContext, plan: Plan) -> set[str]:
    if plan.shape in REMINDING_SHAPES:
        return await _stay_with_reminders(ctx, plan)
    if await _keeps_stay(ctx, plan):
        return {"room"}
    await _book(ctx, "refund")
    await _pause(ctx, plan.pauses[2])
    return {"refund"}


async def _stay_with_reminders(ctx: WorkflowContext, plan: Plan) -> set[str]:
    child = broker if plan.has_grandchild else stay
    reminders: set[str] = set()
    for patience in (plan.pauses[0] + 0.05, plan.pauses[2] + 0.05, None):
        try:
            async with asyncio.timeout(patience):
                await ctx.call_workflow(child, ctx.name, plan)
            break
        except TimeoutError:
            reminder = f"reminder {len(reminders)}"
            await _book(ctx, reminder)
            reminders.add(reminder)
        except Rejected:
            if plan.shape == "remind":
                raise
            return reminders
    return {"room", "breakfast", *reminders} if plan.shape == "remind" else {"room", *reminders}


async def _keeps_stay(ctx: WorkflowContext, plan: Plan) -> bool:
    child = broker if plan.has_grandchild else stay
    patience = plan.pauses[0]
    if plan.shape == "cancel-wait":
        wait = asyncio.ensure_future(ctx.call_workflow(child, ctx.name, plan))
        await ctx.sleep(patience + 0.01)
        wait.cancel()
        return False
    if plan.shape == "timeout":
        with suppress(TimeoutError):
            async with asyncio.timeout(patience + 0.01):
                await ctx.call_workflow(child, ctx.name, plan)
        return False
    while plan.shape == "poll":
        with suppress(TimeoutError):
            async with asyncio.timeout(patience + 0.2):
                await ctx.call_workflow(child, ctx.name, plan)
                return True
    handle = await ctx.start(child, ctx.name, plan)
    await _pause(ctx, patience)
    if plan.shape == "cancel-handle":
        handle.cancel()
        return False
    if plan.shape == "race":
        return not await handle.cancel()
    with suppress(TimeoutError):
        await handle.result(timeout=0.1)
    await handle.result()
    return True


@workflow
async def broker(ctx: WorkflowContext, plan: Plan) -> None:
    """Delegate the stay, so that a cancellation has to reach a grandchild."""
    await ctx.call_workflow(stay, ctx.name, plan)


@workflow
async def stay(ctx: WorkflowContext, plan: Plan) -> None:
    """Hold a room, and give it back if cancelled."""
    if plan.shape == "remind":
        await _book(ctx, "room")
        await _pause(ctx, plan.pauses[1])
        await _book(ctx, "breakfast")
        return
    try:
        await _book(ctx, "room")
        await _pause(ctx, 3600 if plan.shape in CANCELLING_SHAPES else plan.pauses[1])
    except asyncio.CancelledError:
        await _cancel(ctx, "room")
        raise


# --- blocks -----------------------------------------------------------------------------------------------------------


async def _trip_with_block(ctx: WorkflowContext, plan: Plan) -> set[str]:
    try:
        if plan.shape in EXACT_SHAPES:
            await exact_block.book_exactly(ctx, plan, _booking(ctx))
            return set(exact_block.ITEMS)
        if plan.shape == "block-in-handler":
            await ctx.call(f"planner/{ctx.name}", plan, timeout=None)
        elif plan.shape == "block-cancelled":
            child = await ctx.start(package, ctx.name, plan)
            until_compensation = plan.pauses[1] + 0.6 if plan.outage == _STEP_RETRY.attempts else 0
            await _pause(ctx, plan.pauses[0] + until_compensation)
            if await child.cancel():
                return set()
            await child.result()
        else:
            await _book_package(ctx, plan)
    except Rejected:
        return set()
    return {"car", "deposit", "flight", *["room"] * (plan.shape == "block-group")}


async def _book_package(ctx: Context, plan: Plan) -> None:
    """Book all or nothing. The flight's error is final only if the step has its own ``retry=``."""
    agency = _booking(ctx)
    retry = None if plan.flight_by == "step" and plan.shape != "block-cancelled" else _STEP_RETRY
    guarantor = f"guarantor/{ctx.self_id.partition('/')[2]}"
    async with ctx.saga() as block:
        await block.step(agency.book, "car", idempotent=True, compensate=agency.take_back)
        await block.call(guarantor, Deposit(plan.pauses[1]), compensate=ReturnDeposit())
        flying = block.step(agency.book, "flight", idempotent=True, retry=retry, compensate=agency.take_back)
        if plan.shape != "block-group":
            await flying
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(block.step(agency.book_slowly, "room", idempotent=True, compensate=agency.take_back))
            group.create_task(flying)


@workflow(failure=_RETRY)
async def package(ctx: WorkflowContext, plan: Plan) -> None:
    """Run a block that its parent may cancel."""
    await _book_package(ctx, plan)


class Planner(Agent, kind="planner"):
    """Runs a block in a handler."""

    failure = _RETRY

    @handler
    async def on_plan(self, ctx: Context, plan: Plan) -> None:
        await _book_package(ctx, plan)


class Guarantor(Agent, kind="guarantor"):
    """The callee of a block. It has a block of its own, since a cancellation may reach it after its step."""

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        agency = _booking(ctx)
        async with ctx.saga() as block:
            await block.step(agency.book, "deposit", idempotent=True, compensate=agency.take_back)
            await _pause(ctx, deposit.pause)

    @handler
    async def on_return_deposit(self, ctx: Context, _return_deposit: ReturnDeposit) -> None:
        await ctx.step(_booking(ctx).take_back, "deposit", idempotent=True, retry=_LONG_RETRY)


CLASSES: Final[tuple[type[Agent], ...]] = (
    *(saga, flight, car_return, Garage, broker, stay, weekend),
    *(package, Planner, Guarantor),
)


def make_agent(agent_id: str, booking: Booking) -> Agent:
    """Create a saga or one of its helpers."""
    agent: Any = next(cls for cls in CLASSES if cls.kind == agent_id.partition("/")[0])(agent_id)
    # As an attribute, the booking would be state that changes without being saved, which is refused.
    agent.booking = lambda: booking
    return cast("Agent", agent)


def _booking(ctx: Context) -> Booking:
    booking: Booking = cast("Any", ctx.host.agent).booking()
    return booking


async def _book(ctx: Context, item: str) -> None:
    await ctx.step(_booking(ctx).book, item, idempotent=True)


async def _cancel(ctx: Context, item: str) -> None:
    await ctx.step(_booking(ctx).cancel, item, idempotent=True)


async def _pause(ctx: Context, seconds: float) -> None:
    if seconds:
        await ctx.sleep(seconds)
