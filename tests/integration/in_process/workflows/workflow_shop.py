"""A test cluster with a parent and a child workflow whose bodies each test supplies, and a service that can be down."""

import contextlib
from collections import Counter
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, DeadLetter, NotDone, StepFailed, WorkflowContext, handler, workflow
from cleancut.testing import Cluster

both_modes = pytest.mark.parametrize("durability", ["turn", "epoch"])


@dataclass
class Note:
    text: str = ""


class World:
    """What is outside the cluster. `shop` resets it."""

    done: list[str]
    calls: Counter
    outages: dict[str, int]
    """How many calls of each action fail."""
    bodies: dict


class Unreachable(NotDone, ConnectionError):
    """An outage in which certainly nothing has happened, so a workflow can catch it."""


async def act(what):
    World.calls[what] += 1
    if World.calls[what] <= World.outages.get(what, 0):
        raise (StepFailed if what == "declined" else Unreachable)(f"{what} is unreachable")
    World.done.append(what)
    return what


def attempt(ctx, what, **options):
    return ctx.step(act, what, name=what, idempotent=True, **options)


class Desk(Agent, kind="desk"):
    failure = DeadLetter()

    @handler
    async def on_note(self, ctx: Context, note: Note) -> str:
        return await attempt(ctx, note.text)


@workflow(kind="purchase")
async def shop_order(ctx: WorkflowContext):
    return await World.bodies["order"](ctx)


@workflow(kind="shipment", failure=DeadLetter())
async def shipment(ctx: WorkflowContext, what: str = "ship"):
    return await World.bodies["shipment"](ctx, what)


async def ship_in_an_hour(ctx, what):
    await ctx.sleep("1h")
    return await attempt(ctx, what)


class Shop:
    def __init__(self, cluster, durability):
        self.cluster = cluster
        self.team = cluster.client
        self.advance = cluster.advance
        self.order = self.team.workflow(shop_order, "7")
        self._durability = durability

    @property
    def reasons(self):
        return [letter.reason for letter in self.cluster.dead_letters if letter.agent == "purchase/7"]

    async def result(self):
        await self.cluster.idle()
        return await self.order.result(timeout=1)

    async def send(self, *texts):
        for text in texts:
            await self.team.ingest("purchase/7", Note(text), token=f"note {text}")
        await self.cluster.idle()

    async def restart(self):
        await self.cluster.crash("p1")
        await (self.cluster.resume() if self._durability == "turn" else self.cluster.restore())
        await self.cluster.idle()


@contextlib.asynccontextmanager
async def shop(body, durability="turn", *, child=ship_in_an_hour, outages=None, **settings):
    """Start ``purchase/7``. With durability ``epoch``, a restart rolls back to before that."""
    World.done = []
    World.calls = Counter()
    World.outages = outages or {}
    World.bodies = {"order": body, "shipment": child}
    async with Cluster(hosts=[shop_order, shipment, Desk], durability=durability, **settings) as cluster:
        await cluster.epoch()
        await cluster.client.start(shop_order, "7")
        await cluster.idle()
        yield Shop(cluster, durability)
