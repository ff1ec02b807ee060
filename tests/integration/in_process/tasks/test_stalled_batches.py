"""Batches whose turns fail or wait: memory stays bounded, and every message is handled in the end."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from cleancut import Agent, Backoff, Context, Limit, Retry, Say, handler, limited
from cleancut.testing import Cluster

STEPS = 2
COUNT = 50
ENDLESS = Retry(attempts=1_000, backoff=Backoff(first=2, factor=1), order="sender")


@dataclass
class Service:
    down: bool = False
    tried: set[str] = field(default_factory=set)
    done: list[str] = field(default_factory=list)


service = Service()


@pytest.fixture(autouse=True)
def _new_service() -> None:
    vars(service).update(vars(Service()))


async def request(agent: str) -> None:
    service.tried.add(agent)
    if service.down or "bad" in agent:
        raise ConnectionError("refused")


# A rate makes the steps wait on the cluster's clock. Otherwise the threads that load agents would set their order.
@limited(Limit("quota", rate="40/s", fair_by="tenant"))
async def limited_request() -> None:
    pass


class Job(Agent, kind="job", sleeps_while_waiting=True):
    failure = ENDLESS

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        match say.text.split():
            case ["timer", action]:
                ctx.after(10, Say(action))
                return
            case ["turn"]:
                await ctx.step(request, self.id, repeatable=True)
            case ["step"]:
                await ctx.step(request, self.id, repeatable=True, retry=ENDLESS)
            case ["limited"]:
                await ctx.step(limited_request, repeatable=True)
            case ["sleep"]:
                await ctx.sleep(10)
                await ctx.step(limited_request, repeatable=True)
            case ["call"]:
                await ctx.call("slow/one", say)
            case ["ask"]:
                await ctx.ask("may I?")
        service.done.append(self.id)


class Slow(Agent, kind="slow"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        while service.down:
            await ctx.sleep(5)


class Batch(Agent, kind="batch"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        for number in range(COUNT):
            ctx.send(f"job/{self.id.partition('/')[2]}{number}", say)


def new_cluster(idle_after: float = 120) -> Cluster:
    return Cluster([], hosts=[Job, Slow, Batch], max_steps=STEPS, idle_after=idle_after)


async def advance(cluster: Cluster, seconds: int) -> None:
    """Move the clock without outrunning the epochs that hosts ask for, which are written in real time."""
    for _ in range(2 * seconds):
        await cluster.advance(0.5)
        async with asyncio.timeout(60):
            while any(member._driver.machine.open_epochs for member in cluster.participants.values()):  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.005)


def loaded(cluster: Cluster) -> int:
    return sum(len(member.agents) for member in cluster.participants.values())


async def put_all_to_sleep(cluster: Cluster, seconds: int) -> None:
    """Agents leave memory after an epoch. Explicit epochs make that independent of the machine's speed."""
    for _ in range(seconds):
        await advance(cluster, 1)
        await cluster.epoch()
    assert not loaded(cluster)


@pytest.mark.parametrize("retried", ["turn", "step", "timer turn"])
async def test_an_outage_loads_few_agents_and_the_batch_finishes_after_it(retried: str) -> None:
    service.down = True
    async with new_cluster(idle_after=1) as cluster:
        await cluster.send("batch/a", Say(retried))
        if "timer" in retried:
            await put_all_to_sleep(cluster, seconds=9)
        await advance(cluster, 5)
        assert 2 * STEPS <= len(service.tried) <= loaded(cluster) <= 10 * STEPS < COUNT
        service.down = False
        await advance(cluster, 3)
        assert len(service.done) == len({*service.done}) == COUNT


async def test_healthy_messages_get_past_ones_that_always_fail() -> None:
    async with new_cluster() as cluster:
        await cluster.send("batch/bad", Say("turn"))
        await cluster.idle()
        await cluster.send("batch/good", Say("turn"))
        await advance(cluster, 3)
        assert len(service.done) == COUNT


async def test_a_task_that_an_outage_holds_back_can_be_cancelled(tmp_path: Path) -> None:
    async with Cluster([], hosts=[Job, Batch], max_steps=STEPS, local=tmp_path) as cluster:
        await cluster.send("batch/bad", Say("turn"), token="batch")
        await cluster.idle()
        await cluster.task("batch").cancel()
        await cluster.task("batch").wait(timeout=5)
        assert len(service.tried) <= 10 * STEPS


@pytest.mark.parametrize("wait", ["call", "ask"])
async def test_many_waiting_turns_sleep_long_before_idle_after(wait: str) -> None:
    service.down = True
    async with new_cluster() as cluster:
        await cluster.send("batch/a", Say(wait))
        await advance(cluster, 6)
        assert loaded(cluster) <= 4 * STEPS
        service.down = False
        for member in cluster.participants.values():
            for question in member.questions():
                await member.answer(question.token, "yes")
        await advance(cluster, 9)
        assert len(service.done) == COUNT
        await cluster.epoch()
        await advance(cluster, 1)
        assert loaded(cluster) <= 20 * STEPS < COUNT, "the finished agents stay only within the budget"


@pytest.mark.parametrize("wait", ["timer limited", "sleep"])
async def test_sleeping_agents_that_are_due_together_alternate_by_tenant(wait: str) -> None:
    async with new_cluster(idle_after=1) as cluster:
        for tenant in ("north", "south"):
            await cluster.send(f"batch/{tenant}", Say(wait), labels={"tenant": tenant})
        await put_all_to_sleep(cluster, seconds=8)
        await advance(cluster, 5)
        assert len(service.done) == 2 * COUNT
        assert 17 <= sum("south" in agent for agent in service.done[:40]) <= 23
