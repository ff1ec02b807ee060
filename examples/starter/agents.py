"""A shop for greeting cards. An agent keeps the stock, and a workflow sees each order through."""

from dataclasses import dataclass

from cleancut import Agent, Context, Rejected, WorkflowContext, handler, value, workflow

APPROVAL_FROM_CENTS = 10_000


@dataclass
class Order:
    id: str
    occasion: str
    cents: int


@dataclass
class Restock:
    cards: int


async def charge(order: str, cents: int, *, token: str) -> str:
    """Call your bank here. `token` is the same in every attempt, so pass it on as the idempotency key."""
    print(f"charging {cents} cents for order {order}", flush=True)
    return f"receipt {token[:8]}"


class Desk(Agent, kind="desk"):
    """Handles one message at a time, so two orders never get the same card."""

    cards = value(int, default=100)  # survives every crash

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        if order.cents <= 0:
            raise Rejected("the price must be positive")
        if self.cards == 0:
            raise Rejected("sold out")
        self.cards -= 1
        ctx.send(f"fulfil/{order.id}", order)  # starts the workflow

    @handler
    async def on_restock(self, ctx: Context, restock: Restock) -> None:
        self.cards += restock.cards


@workflow
async def fulfil(ctx: WorkflowContext, order: Order) -> None:
    """After a crash this runs again from its first line, and each `ctx` call returns what it did before."""
    if order.cents >= APPROVAL_FROM_CENTS:
        ctx.set_status("waiting for approval")
        question = f"Sell a {order.occasion} card for {order.cents} cents?"
        if not await ctx.ask(question, answer=bool, intent=order.cents):
            ctx.send("desk/main", Restock(1))
            ctx.set_status("declined")
            return
    # `intent` is what no deploy may change about a charge that has been made.
    await ctx.step(charge, order.id, order.cents, intent=(order.id, order.cents), idempotent=True)
    ctx.set_status("paid")


app: list[type[Agent]] = [Desk, fulfil]
