"""What a task's status explains, what its messages inherit, and how many tasks are repaired or cancelled at once."""

import asyncio
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from cleancut import (
    Agent,
    Client,
    ConfigError,
    Context,
    DeadLetter,
    Limit,
    Participant,
    Rejected,
    Say,
    TaskStatus,
    WorkflowContext,
    current,
    handler,
    limited,
    workflow,
)
from cleancut.testing import Cluster
from participant.agents.steps.nested import hold_sends, release_sends
from protocol.control.tasks import TaskFailure
from tests.integration.with_servers.security.token_requests import WRONG_AGENT, issue, send
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until


class World:
    def __init__(self):
        self.broken = True
        self.paid = []
        self.seen = []
        self.bank_answers = asyncio.Event()


world = World()


@pytest.fixture(autouse=True)
def new_world():
    world.__init__()


async def pay(what: str) -> None:
    world.paid.append(what)
    if what == "slowly":
        await world.bank_answers.wait()


class Item(Agent, kind="item"):
    failure = DeadLetter()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        world.seen.append((ctx.origin, dict(ctx.labels)))
        match say.text:
            case "reject":
                raise Rejected("no such customer")
            case "fail" if world.broken:
                raise ConnectionError("the warehouse is down")
            case "sleep":
                await ctx.step(pay, "deposit")
                ctx.write_off()
                await ctx.sleep("3h")
            case "slowly":
                await ctx.step(pay, "slowly")
                ctx.write_off()
                await ctx.sleep("3h")
            case "remind":
                await ctx.step(pay, "fee")
                ctx.after("1d", Say("reminder"), key="reminder")
                ctx.after("2d", Say("reminder"))


class Fan(Agent, kind="fan"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        for text in say.text.split():
            ctx.send(f"item/{text}", Say(text), task=False, labels={"site": text})


class Parent(Agent, kind="parent"):
    failure = DeadLetter()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if not ctx.committed:
            for name in "ab":
                ctx.send(f"item/{name}", Say("sleep" if say.text == "timeout" else "fail"), task=name)
            await ctx.commit()
        if say.text == "gather":
            statuses = await asyncio.gather(*map(ctx.wait_task, "ab"))
        else:
            statuses = [await ctx.wait_task(name, timeout="2h") for name in "ab"]
        if any(status.state != "done" for status in statuses):
            if say.text == "refund":
                await ctx.step(pay, "refund")
            raise RuntimeError("a child has failed")


HOSTS = [Item, Fan, Parent]


async def test_a_status_has_the_reason_of_each_failure(tmp_path):
    async with Cluster(hosts=HOSTS, local=tmp_path) as cluster:
        await cluster.send("fan/1", Say("reject fail fine"), token="job")
        dead, rejected = (await cluster.task("job").wait()).failures
        assert dead.retryable is True
        assert rejected.retryable is False
        assert "no such customer" in rejected.reason
        await cluster.participant_of("item/fail").drop_dead_letters([dead.id])
        assert msgspec.structs.replace(dead, retryable=False) in (await cluster.task("job").status()).failures


@pytest.mark.parametrize("how", ["in turn", "gather", "timeout", "refund"])
async def test_a_parent_recovers_with_its_children_unless_it_has_acted_on_their_failure(how, tmp_path):
    async with Cluster(hosts=HOSTS, local=tmp_path) as cluster:
        await cluster.send("parent/1", Say(how), token="job")
        assert (await cluster.task("job").wait(20_000)).state == "failed"
        world.broken = False
        await cluster.client.retry_tasks(state="failed")
        assert (await cluster.task("job").wait(20_000)).state == ("failed" if how == "refund" else "done")
        assert world.paid.count("refund") == (how == "refund")


@workflow
async def importer(ctx: WorkflowContext, place: str) -> None:
    async def check() -> None:
        if (await current().wait_task(child)).state != "done":
            raise RuntimeError("the child has failed")

    ctx.send("item/page", Say("fine"), task=False, labels={"site": "a"})
    child = ctx.send("item/child", Say("fail"), task=True)
    await (ctx.step(check, idempotent=True) if place == "step" else check())


@pytest.mark.parametrize("place", ["function", "step"])
async def test_a_workflow_adds_labels_and_recovers_with_its_child(place, tmp_path):
    async with Cluster(hosts=[Item, importer], local=tmp_path) as cluster:
        job = await cluster.client.start(importer, "1", place)
        assert (await job.wait(200_000)).state == "failed"
        world.broken = False
        await cluster.client.retry_tasks(state="failed")
        assert (await job.wait(200_000)).state == "done"
        assert world.seen.count(("importer/1", {"site": "a"})) == 1


async def test_a_cancellation_reports_side_effects_and_deleted_timers(folder, cleancut):
    async with Participant(hosts=HOSTS, folder=folder) as participant:
        await participant.client.call("fan/1", Say("remind sleep slowly"), token="job")
        await participant.client.call("item/remind", Say("is idle"))
        await until(lambda: len(world.paid) == 3)
        at_once = await participant.task("job").cancel()
        world.bank_answers.set()
        for status in (at_once, await participant.task("job").wait(60)):
            assert status.effect_counts == {"pay": 3}
            assert status.effects[-1].agent == "item/remind"
            assert status.effects[-1].state == "done"
            assert sorted(timer.key for timer in status.deleted_timers) == ["", "reminder"]
        assert "deposit" in await cleancut("task", "status", "job")


async def test_an_added_label_belongs_to_its_message_and_not_to_the_task(tmp_path):
    async with Cluster(hosts=HOSTS, local=tmp_path) as cluster:
        await cluster.send("fan/1", Say("sleep"), token="job", labels={"tenant": "north"})
        await cluster.advance(1)
        assert world.seen == [("job", {"tenant": "north", "site": "sleep"})]
        assert not (await cluster.client.cancel_tasks(labels={"site": "sleep"})).matched
        assert (await cluster.task("job").wait(20_000)).labels == {"tenant": "north"}


async def ask_model() -> None:
    pass


class Specialist(Agent, kind="specialist"):
    failure = DeadLetter()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if not ctx.is_call:
            await ctx.call("specialist/called", say)
            return
        await ctx.step(pay, say.text, repeatable=say.text == "harmless")
        request = limited(Limit("model", tokens="100/s"), tokens=1000 if world.broken else 10)(ask_model)
        await ctx.step(request, repeatable=True)


@pytest.mark.parametrize("first_step", ["harmless", "payment"])
async def test_a_call_that_meets_a_wrong_setting_after_a_step_can_be_retried(first_step, tmp_path):
    async with Cluster(hosts=[Specialist], local=tmp_path) as cluster:
        await cluster.send("specialist/1", Say(first_step), token="job")
        assert (await cluster.task("job").wait()).state == "failed"
        world.broken = False
        await cluster.task("job").retry_failed()
        assert (await cluster.task("job").wait()).state == "done"
        assert world.paid == [first_step]


def set_timers(ctx):
    ctx.after("1h", Say("own"), task="first")
    ctx.at(ctx.now() + timedelta(hours=2), Say("own"), task="second", labels=ctx.labels)
    ctx.after("3h", Say("part of the job"), labels={"site": "a"})


async def set_timers_in_a_tool() -> list[Any]:
    held = hold_sends(current())
    set_timers(current())
    return held


class Indexer(Agent, kind="indexer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if say.text == "handler":
            set_timers(ctx)
        elif say.text == "thread":
            await asyncio.to_thread(set_timers, ctx.blocking)
        elif say.text == "tool":
            release_sends(ctx, await ctx.step(set_timers_in_a_tool, idempotent=True))
        else:
            world.seen.append((ctx.origin, dict(ctx.labels)))


@pytest.mark.parametrize("place", ["handler", "thread", "tool"])
async def test_a_timer_with_its_own_task_survives_a_cancellation(place, tmp_path):
    async with Cluster(hosts=[Indexer], local=tmp_path) as cluster:
        await cluster.client.call("indexer/1", Say(place), token="job", labels={"tenant": "north"})
        assert len((await cluster.task("job").cancel()).deleted_timers) == 1
        await cluster.task("second").wait(20_000)
        assert world.seen == [("first", {}), ("second", {"tenant": "north"})]


async def test_tasks_are_previewed_retried_and_cancelled_by_label(folder, cleancut):
    async with Participant(hosts=HOSTS, folder=folder), Client(folder=folder) as team:
        for tenant in ("Köln", "Bonn"):
            for text in ("sleep", "remind", "fine", "fail"):
                await team.ingest(f"item/{tenant}-{text}", Say(text), token=f"{tenant} {text}", labels={"city": tenant})
            await team.task(f"{tenant} fail").wait(60)
        world.broken = False
        with pytest.raises(ConfigError, match="select them"):
            await team.cancel_tasks(labels={})
        preview = await team.cancel_tasks(labels={"city": "Köln"}, dry_run=True)
        assert preview.tasks == ["Köln fail", "Köln remind", "Köln sleep"]
        assert preview.matched == 4
        assert "would retry 2 of 2" in await cleancut("task", "retry", "--state", "failed", "--dry-run")
        assert "cancelled 3 of 4" in await cleancut("task", "cancel", "--label", "city=Köln", "--yes")
        assert (await team.retry_tasks(labels={"city": "Bonn"}, state="failed")).tasks == ["Bonn fail"]
        for token, state in {"Köln remind": "cancelled", "Bonn fail": "done"}.items():
            assert (await team.task(token).wait(60)).state == state
        assert (await team.cancel_tasks(tokens=["Bonn sleep", "Köln sleep", "unknown"])).tasks == ["Bonn sleep"]


class Chat(Agent, kind="chat"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if not ctx.committed:
            ctx.send("fan/billing", Say("remind fail"))
            await ctx.commit()
        await ctx.call("item/awaited", Say("sleep"), timeout=None)


async def test_a_token_for_one_agent_stops_only_that_agent_and_the_calls_that_it_awaits(tmp_path):
    async with shop(tmp_path, durability="turn") as running:
        made = running.made
        url = f"{made.c1.url}/v1/tasks"
        await running.call("PUT", "/v1/policy", {"keep_history_ms": 86_400_000})
        host = await running.join("p1", hosts=[*HOSTS, Chat], durability="turn")
        ann = await issue(made, "ann", "client", agent="chat/ann")
        await host.ingest("chat/ann", Say("go"), token="job")
        job = host.task("job")

        async def until_counts(**wanted):
            async def has_counts():
                return wanted.items() <= dict((await job.status()).counts).items()

            await until(has_counts)

        await until_counts(failed=1, timers=2, running=2)
        assert await send(made, ann, f"{url}/cancel", {"tokens": ["job"]}) == WRONG_AGENT
        await send(made, ann, f"{url}/job/pause", {})
        world.broken = False
        await job.retry_failed()
        await until_counts(failed=0, queued=0, running=2)
        _, status = await send(made, ann, f"{url}/job/cancel", {})
        assert status["effects"] == []
        await until_counts(cancelled=2, running=0, timers=2)
        assert (await job.pause()).state == "paused"
        await job.cancel()
        assert len((await job.wait(60)).deleted_timers) == 2


@pytest.mark.parametrize("model", [None, dict[str, TaskStatus], dict[str, Any]])
async def test_fastapi_returns_a_status_as_it_is(model):
    fastapi = pytest.importorskip("fastapi")
    httpx = pytest.importorskip("httpx")
    status = TaskStatus(token="job", state="failed", failures=[TaskFailure("1", "item/1", "Say", "down")])
    app = fastapi.FastAPI()
    app.get("/plain", response_model=model and TaskStatus)(lambda: status)
    app.get("/nested", response_model=model)(lambda: {"job": status})
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        assert (await client.get("/plain")).json() == msgspec.to_builtins(status)
        assert (await client.get("/nested")).json() == {"job": msgspec.to_builtins(status)}
        assert ("retryable" in (await client.get("/openapi.json")).text) == (model is not None)
