"""Everyday mistakes fail their turn before they have an effect, and `Cluster(raise_errors=True)` shows them."""

import asyncio
import functools
import inspect
from contextlib import suppress

import pytest

from cleancut import Agent, Context, DeadLetter, Limit, LocalProtocolError, Rejected, Say, handler, limited, value
from cleancut.testing import Cluster
from participant.agents.steps.binding import binding_error

PUBLISHED = []
OPERATIONS = {
    "ask": lambda ctx: ctx.ask("Publish it?", answer=bool),
    "call": lambda ctx: ctx.call("press/1", Say("tested")),
    "step": lambda ctx: ctx.step(publish, "tested"),
}


async def publish(text: str) -> str:
    PUBLISHED.append(text)
    return text


class Press(Agent, kind="press"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        PUBLISHED.append(say.text)


class Editor(Agent, kind="editor"):
    turns = value(int, default=0)
    failure = DeadLetter()

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        self.turns += 1
        await self.script(ctx)


def cluster_running(script, *, raise_errors=True):
    PUBLISHED.clear()
    editor = Editor("1")
    editor.script = script
    return Cluster([editor, Press("1")], raise_errors=raise_errors)


async def run_turn(cluster):
    await cluster.send("editor/1", Say("go"))
    await cluster.idle()


async def then_a_step(ctx, start):
    if start(ctx):
        await ctx.step(publish, "draft")


async def kept_in_a_variable(ctx, start):
    approved = start(ctx)
    if approved:
        await asyncio.gather(ctx.step(publish, "draft"), ctx.call("press/1", Say("draft")), return_exceptions=True)


async def then_a_send(ctx, start):
    if start(ctx):
        ctx.send("press/1", Say("draft"))


async def then_a_commit(ctx, start):
    await then_a_send(ctx, start)
    await ctx.commit()


async def then_a_rejection(ctx, start):
    if start(ctx):
        raise Rejected("blocked")


async def then_a_prepared_step(ctx, start):
    prepared = ctx.step(publish, "draft")
    if start(ctx):
        await prepared


async def with_the_error_caught(ctx, start):
    with suppress(Exception):
        await then_a_step(ctx, start)
    await ctx.step(publish, "fallback")


async def inside_a_step(ctx, start):
    async def review() -> bool:
        return bool(start(ctx))

    if await ctx.step(review, idempotent=True):
        await ctx.step(publish, "draft")


async def in_a_thread(ctx, start):
    if await asyncio.to_thread(lambda: bool(start(ctx))):
        await ctx.step(publish, "draft")


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize(
    "mistake",
    [
        then_a_step,
        kept_in_a_variable,
        then_a_send,
        then_a_commit,
        then_a_rejection,
        then_a_prepared_step,
        with_the_error_caught,
        inside_a_step,
        in_a_thread,
    ],
)
async def test_a_condition_without_await_fails_the_turn_before_it_acts(mistake, operation):
    async with cluster_running(lambda ctx: mistake(ctx, OPERATIONS[operation])) as cluster:
        with pytest.raises(LocalProtocolError, match="as a condition without `await`"):
            await run_turn(cluster)
        assert PUBLISHED == []
        assert cluster["editor/1"].turns == 0
        assert cluster.questions() == ()


async def test_a_handler_without_any_await_is_checked_too():
    class Hasty(Agent, kind="hasty"):
        @handler
        def on_say(self, ctx: Context, say: Say) -> bool:
            return not ctx.ask("Publish it?")

    async with Cluster(hosts=[Hasty], raise_errors=True) as cluster:
        with pytest.raises(LocalProtocolError, match=r"ctx.ask\(...\) was used as a condition"):
            await cluster.call("hasty/1", Say("go"))


async def awaited_at_once(ctx):
    for text in "ab":
        if pending := ctx.step(publish, text):
            assert await pending == text
        assert pending


async def both_tested_first(ctx):
    first = ctx.step(publish, "a")
    second = ctx.step(publish, "b")
    if first and second:
        await first
        await second


async def gathered_with_a_new_step(ctx):
    if pending := ctx.step(publish, "a"):
        await asyncio.gather(ctx.step(publish, "b"), asyncio.wait_for(pending, 60))


async def while_another_task_works(ctx):
    other = asyncio.create_task(ctx.step(publish, "a"))
    if pending := ctx.step(publish, "b"):
        await other
        await pending


async def closed_on_purpose(ctx):
    if pending := ctx.step(publish, "never"):
        pending.close()
    await awaited_at_once(ctx)


async def recognised_as_a_coroutine(ctx):
    for text, is_coroutine in (("a", inspect.iscoroutine), ("b", asyncio.iscoroutine)):
        if is_coroutine(result := ctx.step(publish, text)):
            await result


@pytest.mark.parametrize(
    "script",
    [
        awaited_at_once,
        both_tested_first,
        gathered_with_a_new_step,
        while_another_task_works,
        closed_on_purpose,
        recognised_as_a_coroutine,
    ],
)
async def test_a_tested_step_that_is_then_awaited_works(script):
    async with cluster_running(script) as cluster:
        await run_turn(cluster)
        assert sorted(PUBLISHED) == ["a", "b"]
        assert cluster["editor/1"].turns == 1


@pytest.mark.parametrize(("arguments", "keywords"), [((), {}), (("a", "b"), {}), (("a",), {"chanel": "web"})])
async def test_a_step_with_wrong_arguments_is_not_claimed_and_runs_after_the_fix(arguments, keywords):
    async with cluster_running(lambda ctx: ctx.step(publish, *arguments, **keywords)) as cluster:
        with pytest.raises(TypeError, match=r"step publish.* cannot be called with these arguments"):
            await run_turn(cluster)
        assert await cluster.participants["p1"].effects() == ()
        cluster["editor/1"].script = lambda ctx: ctx.step(publish, "fixed")
        await cluster.retry_dead_letters()
        await cluster.idle()
        assert PUBLISHED == ["fixed"]


def post(text, /, channel="web", *, token): ...
def with_extras(text="", /, **extras): ...


@functools.wraps(post)
def with_token_supplied(text):
    post(text, token="supplied")


limited_post = limited(Limit("posts", concurrency=1))(post)


@functools.wraps(limited_post)
def above_a_limit(text):
    limited_post(text, token="supplied")


class Service:
    def __call__(self, text): ...

    @classmethod
    def create(cls, text, token=""): ...


@pytest.mark.parametrize(
    "function",
    [
        post,
        limited_post,
        above_a_limit,
        with_extras,
        with_token_supplied,
        Service(),
        Service.create,
        functools.partial(post, "a", token="t"),
    ],
)
def test_the_argument_check_agrees_with_python(function):
    for positional in range(4):
        for keywords in ((), ("token",), ("text",), ("channel", "token")):
            accepted = False
            with suppress(TypeError):
                function(*[None] * positional, **dict.fromkeys(keywords))
                accepted = True
            assert accepted == (not binding_error(function, positional, keywords)), (positional, keywords)


async def misspelt(ctx):
    ctx.sned()


async def test_a_handlers_error_is_raised_once_with_its_traceback():
    async with cluster_running(misspelt) as cluster:
        with pytest.raises(AttributeError, match="in a turn of editor/1") as raised:
            await cluster.call("editor/1", Say("go"))
        assert raised.traceback[-1].name == "misspelt"
        await cluster.idle()


async def test_an_error_that_no_wait_has_raised_is_raised_at_the_end():
    cluster = await cluster_running(misspelt).__aenter__()
    await cluster.send("editor/1", Say("go"))
    await cluster.participants["p1"].wait_idle()
    with pytest.raises(AttributeError):
        await cluster.__aexit__(None, None, None)


async def test_errors_are_raised_only_on_request():
    async with cluster_running(misspelt, raise_errors=False) as cluster:
        await run_turn(cluster)
        assert len(cluster.dead_letters) == 1


async def test_rejections_and_cancellations_are_not_errors():
    async def reject(ctx):
        await ctx.sleep(60)
        raise Rejected("no")

    async with cluster_running(reject) as cluster:
        await run_turn(cluster)
        assert await cluster.cancel("editor/1")
        await run_turn(cluster)
        await cluster.advance(61)
        counts = cluster.statistics()
        assert counts["turns_cancelled"] == 1
        assert counts["turns_rejected"] == 1


async def test_waiting_for_a_task_raises_its_handlers_error(tmp_path):
    async with Cluster(hosts=[Editor], local=str(tmp_path), raise_errors=True) as cluster:
        await cluster.client.ingest("editor/1", Say("go"), token="job")
        with pytest.raises(AttributeError, match="script"):
            await cluster.client.task("job").wait()


@pytest.mark.parametrize("mistake", [then_a_step, then_a_send, then_a_prepared_step, with_the_error_caught])
async def test_a_condition_that_can_never_be_awaited_fails_the_turn(mistake):
    async with cluster_running(lambda ctx: mistake(ctx, OPERATIONS["ask"]), raise_errors=False) as cluster:
        await run_turn(cluster)
        assert PUBLISHED == []
        assert cluster["editor/1"].turns == 0
