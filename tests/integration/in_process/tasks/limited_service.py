"""A rate-limited service, and agents whose steps call it."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import ClassVar

from cleancut import Agent, Context, current, handler, limited
from cleancut.testing import Cluster
from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import ChangeLimitCommand


@dataclass(frozen=True)
class Go:
    name: str


def kind_with(body, **settings):
    class Doer(Agent, kind="doer", **settings):
        done: ClassVar[list[str]] = []

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            await body(ctx, go.name)
            self.done.append(go.name)

    return Doer


@asynccontextmanager
async def running(body, names=(), *, workers=1, **settings):
    """A cluster in which one agent for each name runs `body`. The first letter of a name is its tenant."""
    kind = kind_with(body, sleeps_while_waiting=True)
    async with Cluster(*[[]] * workers, hosts=[kind], **settings) as cluster:
        cluster.done = kind.done
        await send(cluster, names)
        yield cluster


async def send(cluster, names, *, tokens=False):
    for name in names:
        await cluster.send(f"doer/{name}", Go(name), token=name if tokens else "", labels={"tenant": name[0]})
    await cluster.idle()


def named(tenant, count):
    return [f"{tenant}{number}" for number in range(count)]


class Service:
    """Records when requests start, and how many run at once."""

    def __init__(self, limit, seconds=1, **estimate):
        self.names = []
        self.times = []
        self.active = self.peak = 0
        self._seconds = seconds
        self.request = limited(limit, **estimate)(self._request)

    def __cleancut_parts__(self):
        return ()

    async def _request(self, name: str) -> None:
        self.names.append(name)
        self.times.append(current().now().timestamp())
        self.active += 1
        self.peak = max(self.peak, self.active)
        try:
            await current().sleep(self._seconds)
        finally:
            self.active -= 1

    async def step(self, ctx, name):
        await ctx.step(self.request, name, repeatable=True)


class TooManyRequests(Exception):
    status_code = 429
    headers: ClassVar = {"Retry-After": "30"}


async def change(cluster, limit, **changes):
    command = ChangeLimitCommand(limit=limit, **changes)
    cluster.coordinator._request(lambda request: CommandRequested(request=request, command=command))
    await cluster.advance(0.5)
