"""Agents that call each other, and their messages."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pydantic

from participant import (
    Agent,
    BlockingContext,
    CallDeadlock,
    CallTimeout,
    Context,
    DeadLetter,
    Retry,
    handler,
    value,
)


@dataclass
class Price:
    item: str


@dataclass
class Quote:
    item: str
    number: int


class SoldOut(pydantic.BaseModel):
    since: datetime


@dataclass
class History:
    pass


@dataclass
class Run:
    script: str


@dataclass
class Block:
    pass


@dataclass
class Pass:
    to: list[str]


BROKEN: set[str] = set()
SINCE = datetime(2020, 1, 2, tzinfo=UTC)


class Pricer(Agent, kind="pricer"):
    asked = value(list[str], default=[])
    failure = Retry(attempts=2)

    @handler
    async def on_price(self, ctx: Context, price: Price) -> Quote | SoldOut:
        if price.item == "slow":
            await ctx.ask("may I?")
        if price.item in BROKEN:
            raise ValueError("no such item")
        self.asked = [*self.asked, price.item]
        return SoldOut(since=SINCE) if price.item == "gone" else Quote(price.item, len(self.asked))

    @handler
    def on_history(self, ctx: Context, history: History) -> dict[Decimal, tuple[Quote, ...]] | None:
        return {Decimal("1.10"): (Quote("a", 1),)}


def price(ctx: Context, item: str, **settings: Any) -> Any:
    return ctx.call("pricer/main", Price(item), **settings)


class Buyer(Agent, kind="buyer"):
    failure = Retry(attempts=2)

    @handler
    async def on_run(self, ctx: Context, run: Run) -> list[Quote]:
        script, *arguments = run.script.split()
        return list(await getattr(self, script)(ctx, *arguments))

    @handler(blocking=True)
    def on_block(self, ctx: BlockingContext, block: Block) -> int:
        return int(ctx.call("pricer/main", Price("a")).number)

    async def gather(self, ctx: Context, *items: str) -> Any:
        return await asyncio.gather(*(price(ctx, item, timeout=100) for item in items))

    async def chains(self, ctx: Context) -> Any:
        async def chain(name: str) -> Any:
            await price(ctx, f"{name}1")
            return await price(ctx, f"{name}2")

        quotes = await asyncio.gather(chain("x"), chain("y"))
        assert ctx.attempt > 1
        return quotes

    async def varies(self, ctx: Context, diverged: str) -> Any:
        quote = await price(ctx, str(ctx.attempt), diverged=diverged)
        assert ctx.attempt > 1
        return [quote]

    async def refunds(self, ctx: Context) -> Any:
        try:
            return [await price(ctx, "slow", timeout=100)]
        except CallTimeout:
            await price(ctx, "refund")
            raise

    async def meets(self, ctx: Context, other: str) -> Any:
        return await ctx.call(other, Run("gather a"))

    async def falls_back(self, ctx: Context) -> Any:
        try:
            return [await price(ctx, "slow", timeout=100)]
        except CallTimeout:
            quote = await price(ctx, "other")
        assert ctx.attempt > 1
        return [quote]


class Link(Agent, kind="link"):
    failure = DeadLetter()

    @handler
    async def on_pass(self, ctx: Context, message: Pass) -> str:
        try:
            return await ctx.call(message.to[0], Pass(message.to[1:]), answer=str) if message.to else "end"
        except CallDeadlock as error:
            return str(error)
