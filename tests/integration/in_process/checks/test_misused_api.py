"""A wrong use of the API names its remedy at the first attempt. The other attempts are skipped."""

import uuid

import pytest

from cleancut import Agent, CallFailed, Context, IllegalName, Retry, Say, handler, workflow
from cleancut.adapters import model_step
from cleancut.testing import Cluster

ID = uuid.UUID(int=7)


async def fetch() -> int:
    return 1


class Other(Agent, kind="other"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None: ...


@workflow
async def trial(ctx) -> None:
    await ctx.set_status("started")


MISTAKES = {
    "int name": (lambda ctx: ctx.call(Other.on_say, 7, Say("hi")), "str(...)"),
    "UUID name": (lambda ctx: ctx.send(Other.on_say, ID, Say("hi")), "str(...)"),
    "int id": (lambda ctx: ctx.send(7, Say("hi")), 'f"kind/{name}"'),
    "UUID id": (lambda ctx: ctx.call(ID, Say("hi")), 'f"kind/{name}"'),
    "step name": (lambda ctx: ctx.step(fetch, name=7), "str(...)"),
    "timer key": (lambda ctx: ctx.after("1d", Say("hi"), key=7), "str(...)"),
    "cancelled key": (lambda ctx: ctx.cancel_timer(ID), "str(...)"),
    "retry": (lambda ctx: ctx.step(fetch, retry=5), "retry=Retry(attempts=5)"),
    "model retry": (lambda ctx: model_step(fetch, retry=True), "retry=Retry(attempts=3)"),
    "after": (lambda ctx: ctx.after("1d", Say("hi")), "Remove `await`"),
    "every": (lambda ctx: ctx.every("1d", Say("hi")), "Remove `await`"),
    "cancel_timer": (lambda ctx: ctx.cancel_timer("renewal"), "Remove `await`"),
    "send": (lambda ctx: ctx.send("other/a", Say("hi")), "Remove `await`"),
    "receive": (lambda ctx: ctx.receive(Say), "add a @handler"),
    "set_status": (lambda ctx: ctx.set_status("late"), "value(str"),
    "start": (lambda ctx: ctx.start(fetch, "a"), "a function with @workflow"),
    "blocking": (lambda ctx: ctx.blocking.set_status("late"), "value(str"),
}


async def failure_of(mistake):
    class Desk(Agent, kind="desk"):
        failure = Retry(attempts=2)

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            attempts.append(ctx.attempt)
            await mistake(ctx)

    attempts = []
    async with Cluster(hosts=[Desk, Other]) as cluster:
        with pytest.raises(CallFailed) as failed:
            await cluster.client.call("desk/a", Say("go"))
    return str(failed.value), attempts


@pytest.mark.parametrize(("mistake", "remedy"), MISTAKES.values(), ids=MISTAKES)
async def test_a_mistake_in_a_handler_names_its_remedy(mistake, remedy):
    reason, attempts = await failure_of(mistake)
    assert remedy in reason
    assert attempts == [1]


@pytest.mark.parametrize("fault", [lambda ctx: None, lambda ctx: len(7), lambda ctx: hasattr(ctx, "receive") / 0])
async def test_a_similar_error_of_the_program_is_retried(fault):
    _, attempts = await failure_of(fault)
    assert attempts == [1, 2]


async def test_a_needless_await_in_a_workflow_names_its_remedy():
    async with Cluster(hosts=[trial]) as cluster:
        run = await cluster.client.start(trial, "ann")
        with pytest.raises(CallFailed, match="Remove `await`"):
            await run.result(1)


@pytest.mark.parametrize("name", [7, ID])
async def test_a_client_says_how_to_convert_a_name(name):
    async with Cluster(hosts=[Other, trial]) as cluster:
        team = cluster.client
        for request in (
            lambda: team.start(trial, name),
            lambda: team.workflow(trial, name),
            lambda: team.task(name),
            lambda: team.call(Other.on_say, name, Say("hi")),
            lambda: team.call("other/a", Say("hi"), token=name),
            lambda: team.ingest("other/a", Say("hi"), token=name),
        ):
            with pytest.raises(TypeError, match="convert it with str"):
                await request()
        with pytest.raises(IllegalName, match="kind/"):
            await team.call(name, Say("hi"))
