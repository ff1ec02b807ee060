"""Agents that process a batch of documents as tasks."""

import asyncio
from collections import Counter

import msgspec

from participant import Agent, CallDeadlock, Context, DeadLetter, Limit, current, handler, limited, value
from participant.agents.steps.nested import hold_sends, release_sends
from protocol.errors import LocalProtocolError

DOCS = 6


class World:
    """What the steps have done, and the switches that they obey."""

    def __init__(self):
        self.done = Counter()
        self.model = asyncio.Event()
        self.broken = True
        self.seen = []


world = World()


class Job(msgspec.Struct):
    way: str
    count: int = DOCS
    kind: str = "doc"


async def act(what: str) -> None:
    world.done[what] += 1


async def think() -> None:
    world.done["think"] += 1
    await world.model.wait()


async def think_and_publish() -> None:
    await current().step(think, repeatable=True)
    await current().step(act, "publish")


@limited(Limit("model", concurrency=DOCS))
async def within_limit() -> None:
    await think_and_publish()


class Doc(Agent, kind="doc", sleeps_while_waiting=True):
    failure = DeadLetter()

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        world.seen.append((ctx.origin, dict(ctx.headers)))
        match job.way:
            case "think":
                await think_and_publish()
            case "nested":
                await ctx.step(think_and_publish, idempotent=True)
            case "call":
                await ctx.call(f"{self.id}-aide", Job("think"), timeout=30)
            case "limited":
                await ctx.step(within_limit, idempotent=True)
            case "chain":
                await ctx.call(f"{self.id}-next", Job("chain" if job.count > 1 else "fail", job.count - 1))
            case "timer":
                ctx.after(600, Job("publish"))
            case "schedule":
                ctx.every(600, Job("tick"))
            case "ask":
                await ctx.ask("publish?")
                await ctx.step(act, "publish")
            case "report":
                ctx.send(ctx.source, Job("nothing", 0))
            case "fail" if world.broken:
                raise LookupError("no such document")
            case "book":
                try:
                    await ctx.step(act, "book")
                    await ctx.sleep(3000)
                except asyncio.CancelledError:
                    if not ctx.cancelled:
                        raise
                    await ctx.call("doc/bank", Job("refund"))
                    ctx.send("doc/mail", Job("apologize"))
            case way:
                await ctx.step(act, way)


class Batch(Agent, kind="batch"):
    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        for number in range(job.count):
            ctx.send(f"{job.kind}/{number}", job)


async def start_inside() -> list:
    held = hold_sends(current())
    return [current().send("batch/1", Job("publish"), labels={"tenant": "south"}), held]


class Boss(Agent, kind="boss"):
    child = value(str, default="")
    outcome = value(str, default="")

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        if not job.count:
            return
        try:
            if not ctx.committed:
                if job.way == "inside":
                    self.child, held = await ctx.step(start_inside, idempotent=True)
                    release_sends(ctx, held)
                else:
                    target = "doc/0" if job.way == "report" else "batch/1"
                    self.child = ctx.send(target, job, labels={"tenant": "south"})
                if job.way != "hasty":
                    await ctx.commit()
            status = await ctx.wait_task(self.child, timeout=1000)
            self.outcome = f"{status.state} after {world.done['publish']}"
        except (TimeoutError, CallDeadlock, LocalProtocolError) as error:
            self.outcome = type(error).__name__
