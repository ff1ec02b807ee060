"""Types that a user's checker must see in a saga. Each line with ``type: ignore`` must be an error."""

from dataclasses import dataclass
from typing import Any, assert_type

from cleancut import Agent, BlockingContext, Context, Retry, Saga, WorkflowContext, handler


@dataclass
class Reserve:
    cents: int


@dataclass
class Release:
    cents: int


class Budget(Agent, kind="budget"):
    @handler
    async def on_reserve(self, ctx: Context, reserve: Reserve) -> int:
        return reserve.cents


async def pay(order: str, cents: int, token: str) -> str:
    return f"{order} {cents} {token}"


async def refund(order: str, cents: int, *, token: str) -> None: ...


def hold(order: str, cents: int) -> bool:
    return len(order) < cents


def release(order: object, cents: float) -> None: ...


def notify(order: str) -> None: ...


async def ping() -> float:
    return 0.5


async def log_in(token: str) -> bytes:
    return token.encode()


async def ship(order: str) -> int:
    return len(order)


async def right(ctx: WorkflowContext) -> str:
    async with ctx.saga() as saga:
        assert_type(saga, Saga)
        assert_type(await saga.step(pay, "o1", 5, compensate=refund), str)
        assert_type(await saga.step(pay, "o1", 5, idempotent=True, retry=Retry(), compensate=release), str)
        assert_type(await saga.step(hold, "o1", 5, compensate=refund), bool)
        assert_type(await saga.step(hold, "o1", cents=5, name="hold", compensate=release), bool)
        assert_type(await saga.step(ping, compensate=ping), float)
        assert_type(await saga.step(log_in, compensate=log_in), bytes)
        assert_type(await saga.step(ship, "o1", compensate=notify), int)
        assert_type(await saga.call(Budget.on_reserve, "it", Reserve(5), compensate=Release(5)), int)
        assert_type(await saga.call("budget/it", Reserve(5), answer=int, compensate=Release(5)), int)
        assert_type(await saga.call("budget/it", Reserve(5), compensate=Release(5)), Any)
        return await saga.step(pay, "o1", 5, compensate=refund)  # the block swallows no error, so this is the end


async def wrong(ctx: Context, blocking: BlockingContext, saga: Saga) -> None:
    await saga.step(pay, "o1", 5, compensate=notify)  # type: ignore[misc]
    await saga.step(notify, "o1", compensate=refund)  # type: ignore[misc]
    await saga.step(pay, 5, "o1", compensate=refund)  # type: ignore[misc]
    await saga.step(pay, "o1", 5, compensate=None)  # type: ignore[misc]
    await saga.step(pay, "o1", 5)  # type: ignore[call-overload]
    await saga.call("budget/it", Reserve(5))  # type: ignore[call-overload]
    saga.step(pay, "o1", 5, compensate=refund)  # type: ignore[unused-coroutine]
    blocking.saga()  # type: ignore[attr-defined]
    with ctx.saga():  # type: ignore[attr-defined]
        pass
