"""Types that a user's checker must see in steps and questions."""

import functools
from typing import Any, Literal, assert_type

import msgspec

from cleancut import Agent, Context, DidNotHappen, InDoubt, Retry, handler, value


class Order(msgspec.Struct, frozen=True):
    id: str


async def charge(order_id: str, cents: int, *, token: str) -> str:
    return f"{order_id} {cents} {token}"


def count(words: str) -> int:
    return len(words.split())


async def find(token: str) -> str | InDoubt | DidNotHappen:
    return InDoubt(token)


class Stepper(Agent, kind="stepper"):
    receipt = value(str, default="")
    words = value(int, default=0)
    allowed = value(bool, default=False)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        self.receipt = await ctx.step(charge, order.id, 5, retry=Retry(attempts=5), resolve=find)
        self.words = await ctx.step(count, "one two")
        self.words = await ctx.step(functools.partial(count, "one two"), name="count", idempotent=True, intent=())
        self.allowed = await ctx.ask("ship it?", answer=bool, timeout=60)
        assert_type(await ctx.ask("ship it?", answer=bool), bool)
        assert_type(await ctx.step(charge, order.id, 5), str)
        wrong: int = await ctx.step(charge, order.id, 5)  # type: ignore[misc]
        del wrong


async def refund(order_id: str, token: str) -> bool:
    return order_id == token


def complete(effort: Literal["low", "high"], scores: list[float], *, model: str = "") -> str:
    return f"{effort} {scores} {model}"


async def right(ctx: Context, anything: Any) -> None:
    assert_type(await ctx.step(refund, "o1", key="o1", timeout=5), bool)
    assert_type(await ctx.step(find, idempotent=True), str | InDoubt | DidNotHappen)
    assert_type(await ctx.step(charge, "o1", cents=5, key="o1"), str)
    assert_type(await ctx.step(charge, "o1", cents=5, key=("o1", 1)), str)
    assert_type(await ctx.added_step("receipt", charge, "o1", 5, key="o1"), None)
    # An argument of unknown type matches several overloads, so the result's type is unknown too.
    await ctx.step(charge, anything, 5)
    await ctx.step(count, anything)
    await ctx.step(functools.partial(charge, "o1", 5), key="o1")
    await ctx.step(print, "text", idempotent=True)
    assert_type(await ctx.step(complete, "low", [], model="small"), str)
    assert_type(await ctx.step(functools.partial(complete, "low", []), repeatable=True), str)


async def mistakes(ctx: Context) -> None:
    """Each line is an error."""
    await ctx.step(charge, "o1", "five")  # type: ignore[arg-type]
    await ctx.step(charge, 5, "o1", key="o1")  # type: ignore[misc]
    await ctx.step(count, 7, idempotent=True)  # type: ignore[misc]
    await ctx.step(count, 7)  # type: ignore[arg-type]  # names words
    await ctx.step(complete, "medium", [])  # type: ignore[arg-type]  # names effort
    await ctx.added_step("receipt", charge, "o1", "five")  # type: ignore[arg-type]
    await ctx.added_step(charge, "o1", 5)  # type: ignore[call-overload]
    await ctx.step(count, "one", "two")  # type: ignore[arg-type]
    await ctx.step(count("one"))  # type: ignore[call-overload]
    await ctx.step(count, "one", retry=3)  # type: ignore[call-arg, arg-type]
    await ctx.step(count, "one", diverged="replai")  # type: ignore[call-arg, arg-type]
    await ctx.step(charge, "o1")  # type: ignore[misc]
    await ctx.step(charge, "o1", key="o1", idempotent=True)  # type: ignore[misc]
    await ctx.step(refund)  # type: ignore[misc]
    await ctx.step(count, repeatable=True)  # type: ignore[misc]
