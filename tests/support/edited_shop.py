"""A workflow and an agent whose bodies a test replaces, as a deploy does, in a `testing.Cluster`."""

import contextlib

import pytest

from cleancut import Agent, Context, Say, WorkflowContext, handler, value, workflow
from cleancut.testing import Cluster
from participant.runtime.execution.replay import records
from protocol.offline.verify import newest_epoch

DONE = []
"""The side effects, in order."""
BODY = []
"""The deployed ``async def body(ctx)``."""


def reserve(what):
    DONE.append(f"reserve {what}")


def pay(what):
    DONE.append(f"pay {what}")


def mail(what):
    DONE.append(f"mail {what}")


@workflow
async def purchase(ctx: WorkflowContext) -> str:
    return await BODY[0](ctx)


@workflow
async def project(ctx: WorkflowContext) -> str:
    return await ctx.call_workflow(purchase, "child")


class Buyer(Agent, kind="buyer"):
    begun = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        if say.text == "count":
            return str(self.begun)
        self.begun += 1
        return await BODY[0](ctx)


class Shop:
    def __init__(self, cluster, durability):
        self.cluster = cluster
        self.team = cluster.client
        self._durability = durability

    async def start(self, agent):
        if agent.startswith("purchase/"):
            await self.team.start(purchase, agent.partition("/")[2])
        else:
            await self.team.ingest(agent, Say("buy"), token=agent, call=True)
        await self.cluster.idle()

    async def result(self, agent):
        if agent.startswith("purchase/"):
            return await self.team.workflow(purchase, agent.partition("/")[2]).result(5)
        return await self.team.call(agent, Say("buy"), token=agent, timeout=5)

    async def deploy(self, body):
        if self._durability == "epoch":
            await self.cluster.epoch()
        await self.restart(body)

    async def restart(self, body=None):
        """Crash the worker, and start it again."""
        for participant in list(self.cluster.participants):
            await self.cluster.crash(participant)
        BODY[:] = [body or BODY[0]]
        if self._durability == "turn":
            await self.cluster.resume()
        else:
            await self.cluster.restore(await self.cluster.committed(newest_epoch(self.cluster.store)))
        await self.cluster.idle()

    async def blocked(self, **filters):
        await self.cluster.idle()
        return await self.team.blocked_turns(**filters)

    async def approve_all(self):
        await self.cluster.idle()
        while questions := self.cluster.questions():
            await self.cluster.answer(questions[0].token, True)
            await self.cluster.idle()


@contextlib.asynccontextmanager
async def edited_shop(folder, body, *, durability="turn", hosts=()):
    DONE.clear()
    BODY[:] = [body]
    with pytest.MonkeyPatch.context() as patch:
        # A real deploy starts a new process, which computes its code version again.
        patch.setattr(records, "code_version", lambda *_: id(BODY[0]))
        kinds = [purchase, project, Buyer, *hosts]
        async with Cluster(hosts=kinds, local=str(folder), durability=durability, history=True) as cluster:
            await cluster.epoch()
            yield Shop(cluster, durability)
