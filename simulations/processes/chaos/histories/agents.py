"""The agents under test. Each has a state from which a lost, repeated or undone turn can be told."""

import os
import secrets
from dataclasses import dataclass

from participant import Agent, Context, WorkflowContext, handler, value, workflow


@dataclass
class Append:
    """Adds an item that no other message has."""

    item: str


@dataclass
class Look:
    """Asks for the items in a turn."""


@dataclass
class Peek:
    """Asks for the items in a read."""


@dataclass
class Locate:
    """Asks for the id of the agent's process."""


@dataclass
class Bid:
    """The first one wins an auction."""

    bidder: str


class Items(Agent, kind="items"):
    """An append-only list."""

    items = value(list[str], default=[])

    @handler
    def on_append(self, ctx: Context, append: Append) -> list[str]:
        self.items.append(append.item)
        return list(self.items)

    @handler
    def on_look(self, ctx: Context, look: Look) -> list[str]:
        return list(self.items)

    @handler(read_only=True)
    def on_peek(self, ctx: Context, peek: Peek) -> list[str]:
        return list(self.items)

    @handler
    def on_locate(self, ctx: Context, locate: Locate) -> int:
        return os.getpid()


async def stamp() -> str:
    """Answer differently each time, as a model does."""
    return secrets.token_hex(3)


@workflow
async def auction(ctx: WorkflowContext) -> str:
    """Name the first bidder. The last status is the result."""
    bid = await ctx.receive(Bid)
    result = f"{bid.bidder}:{await ctx.step(stamp, repeatable=True)}"
    ctx.set_status(result)
    return result
