"""A change that a replay would lose raises, and so does a call that bypasses its limit."""

import asyncio

import pytest

from cleancut import Agent, DeadLetter, Limit, LocalProtocolError, Retry, Say, handler, keyed, limited, value
from cleancut.sinks import MemorySink
from cleancut.testing import Cluster

CHANGES = {
    "number": lambda desk, ctx: setattr(desk, "total", 1),
    "list": lambda desk, ctx: setattr(desk, "notes", ["paid"]),
    "key": lambda desk, ctx: desk.orders.update(ann=1),
    "message": lambda desk, ctx: ctx.send("archive/1", Say("paid")),
    "timer": lambda desk, ctx: ctx.after("1h", Say("later")),
    "output": lambda desk, ctx: ctx.emit("out", 1),
}


@limited(Limit("model", concurrency=1))
async def complete() -> str:
    return "text"


class Archive(Agent, kind="archive"):
    @handler(read_only=True)
    async def on_say(self, ctx, say: Say) -> str:
        return await complete()


class Desk(Agent, kind="desk"):
    total = value(int, default=0)
    notes = value(list[str], default=[])
    orders = keyed(str, int)
    failure = DeadLetter()

    @handler
    async def on_say(self, ctx, say: Say) -> str | None:
        return await self.script(self, ctx)


async def run_turn(script):
    desk = Desk("1")
    desk.script = script
    async with Cluster([desk, Archive("1")], sinks=[MemorySink("out")], raise_errors=True) as cluster:
        return await cluster.call("desk/1", Say("go"))


@pytest.mark.parametrize("repeatable", [False, True])
@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_inside_a_step_raises(change, repeatable):
    async def script(desk, ctx):
        await ctx.step(lambda: CHANGES[change](desk, ctx), name="pay", repeatable=repeatable)
        return "done"

    with pytest.raises(LocalProtocolError, match=r"step pay .* in the handler"):
        await run_turn(script)


async def test_the_handler_may_make_changes_while_a_step_runs():
    started = asyncio.Event()
    changed = asyncio.Event()

    async def wait() -> str:
        started.set()
        await changed.wait()
        return "done"

    async def script(desk, ctx):
        step = asyncio.ensure_future(ctx.step(wait))
        await started.wait()
        for change in CHANGES.values():
            change(desk, ctx)
        changed.set()
        return await step

    assert await run_turn(script) == "done"


async def test_a_direct_call_of_a_limited_function_raises():
    with pytest.raises(LocalProtocolError, match=r"Run it with ctx.step\(complete"):
        await run_turn(lambda desk, ctx: complete())


@pytest.mark.parametrize("decorate", [lambda function: function, limited(Limit("other", concurrency=1))])
async def test_a_step_without_the_limit_may_not_call_a_limited_function(decorate):
    @decorate
    async def outer() -> str:
        return await complete()

    with pytest.raises(LocalProtocolError, match="give the same limit to the step"):
        await run_turn(lambda desk, ctx: ctx.step(outer))


async def test_a_long_period_without_a_burst_is_only_warned_of(caplog):
    def script(**options):
        return lambda desk, ctx: ctx.step(limited(Limit("daily", rate="9/day", **options))(complete.__wrapped__))

    assert await run_turn(script(burst="100%")) == "text"
    assert "unclear-pace" not in caplog.text
    assert await run_turn(script()) == "text"
    assert "unclear-pace" in caplog.text


async def test_an_option_that_goes_to_a_functions_keywords_is_only_warned_of(caplog):
    def fetch_with_options(**options) -> str:
        return str(options)

    assert await run_turn(lambda desk, ctx: ctx.step(fetch_with_options, timeout=5)) == "{'timeout': 5}"
    assert "ambiguous-option" not in caplog.text
    assert await run_turn(lambda desk, ctx: ctx.step(fetch_with_options, key="k")) == "{'key': 'k'}"
    assert "ambiguous-option" in caplog.text


async def test_a_limited_function_runs_as_a_step_and_where_no_step_is_possible():
    @limited(Limit("model", concurrency=1))
    async def outer() -> str:
        return await complete()

    async def time_out() -> str:
        raise TimeoutError

    async def look_up(token: str) -> str:
        return await complete()

    assert await run_turn(lambda desk, ctx: ctx.step(time_out, resolve=look_up, retry=Retry(attempts=2))) == "text"
    assert await run_turn(lambda desk, ctx: ctx.step(complete)) == "text"
    assert await run_turn(lambda desk, ctx: ctx.step(outer)) == "text"
    assert await run_turn(lambda desk, ctx: ctx.call("archive/1", Say("read"))) == "text"
