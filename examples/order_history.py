"""An order that goes through three agents, and fails at the last: python examples/order_history.py."""

import asyncio
from dataclasses import dataclass

from cleancut import Agent, Context, DeadLetter, Participant, handler, report_usage


@dataclass
class Order:
    number: int
    item: str


def classify(item: str) -> str:
    report_usage(input_tokens=812, output_tokens=95, cost=0.0031)  # as a model's answer has said
    return "food" if item == "tea" else "other"


class Shop(Agent, kind="shop"):
    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        await ctx.step(classify, order.item, repeatable=True)
        await ctx.call("stock/main", order)
        ctx.send("post/main", order)


class Stock(Agent, kind="stock"):
    @handler
    async def on_order(self, ctx: Context, order: Order) -> str:
        return "shelf 7"


class Post(Agent, kind="post"):
    failure = DeadLetter()

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        raise ValueError("no address")


async def main() -> None:
    async with Participant(hosts=[Shop, Stock, Post], folder="./orders") as team:
        order = Order(4711, "tea")
        await team.call("shop/main", order, token=f"order-{order.number}", labels={"customer": "ann"})
        await team.wait_idle()


if __name__ == "__main__":
    asyncio.run(main())
