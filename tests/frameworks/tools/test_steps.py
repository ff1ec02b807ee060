"""The steps that adapters are made of, without a framework."""

import asyncio
from dataclasses import dataclass
from importlib import metadata
from types import SimpleNamespace

import pytest

from cleancut import (
    Agent,
    Backoff,
    CallFailed,
    Context,
    LocalProtocolError,
    Participant,
    Rejected,
    Retry,
    Say,
    as_tool,
    current,
    handler,
    once,
)
from cleancut.adapters import ToolRules, model_step, model_step_blocking, tool_step, tool_step_blocking, tried_with

AT_ONCE = Retry(attempts=4, backoff=Backoff(first=0))


@dataclass
class Price:
    cents: int


class Research(Agent, kind="research"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> Price:
        if say.text == "secrets":
            raise Rejected("not those")
        return Price(5)


async def run(folder, turn, attempts=1, blocking=False):
    class Desk(Agent, kind="desk"):
        failure = Retry(attempts=attempts, backoff=Backoff(first=0))

        if blocking:

            @handler(blocking=True)
            def on_say(self, ctx: Context, say: Say) -> object:
                return asyncio.run(turn(ctx))

        else:

            @handler
            async def on_say(self, ctx: Context, say: Say) -> object:
                return await turn(ctx)

    async with Participant(hosts=[Desk, Research], folder=folder) as host:
        return await host.call("desk/ann", "go")


def error_with(status):
    """As frameworks raise it: the status is in the response of the cause."""
    error = RuntimeError("the model has failed")
    cause = Exception()
    cause.response = SimpleNamespace(status_code=status)
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize(
    ("errors", "calls", "end"),
    [
        ([error_with(429), error_with(503), ConnectionResetError()], 4, "answer"),
        ([error_with(408), error_with(400)], 2, 400),
        ([KeyError("a bug")], 1, "failed"),
    ],
)
async def test_only_an_outage_of_a_model_is_retried(tmp_path, in_thread, errors, calls, end):
    """A model request raises the given errors in turn. The number of requests shows which of them were retried."""
    made = []

    def request():
        made.append(1)
        if len(made) <= len(errors):
            raise errors[len(made) - 1]
        return "answer"

    async def turn(ctx):
        if in_thread:
            return await asyncio.to_thread(model_step_blocking, request, retry=AT_ONCE)
        return await model_step(lambda: asyncio.to_thread(request), retry=AT_ONCE)

    try:
        found = await run(tmp_path, turn)
    except Rejected as error:
        found = error.status
    except CallFailed:
        found = "failed"
    assert len(made) == calls
    assert found == end


async def test_a_new_lane_does_not_reuse_the_result_of_a_removed_lane(tmp_path):
    async def turn(ctx):
        with ctx.lane(f"node {ctx.attempt}"):
            answer = await model_step(lambda: asyncio.sleep(0, f"for node {current().attempt}"))
        if ctx.attempt == 1:
            raise RuntimeError("once more")
        return answer

    assert await run(tmp_path, turn, attempts=2) == "for node 2"


@pytest.mark.parametrize("blocking", [False, True])
async def test_tools_are_called_once_from_threads_and_other_loops(tmp_path, blocking):
    """A turn calls tools from the event loop and from threads, fails, and runs again.

    The retry must repeat no call. Two equal calls within one attempt are both made.
    """
    made = []

    @once
    def inner(what):
        made.append(what)

    async def outer():
        await asyncio.to_thread(inner, "inside a step")

    async def turn(ctx):
        await tool_step("outer\n" * 99, "call-1", {}, outer)
        await asyncio.to_thread(tool_step_blocking, "plain", "call-2", {}, lambda: made.append("plain"))
        await asyncio.to_thread(inner, "twice on purpose")
        await asyncio.to_thread(inner, what="twice on purpose")
        if ctx.attempt == 1:
            raise RuntimeError("once more")

    await run(tmp_path, turn, attempts=2, blocking=blocking)
    inner("outside")
    assert made == ["inside a step", "plain", "twice on purpose", "twice on purpose", "outside"]


@pytest.mark.parametrize("blocking", [False, True])
async def test_an_agent_as_a_tool_gives_the_model_json_or_the_reason(tmp_path, blocking):
    tool = as_tool("research/{name}")

    async def turn(ctx):
        with pytest.raises(LocalProtocolError, match="in no step that must not be repeated"):
            await once(tool)("tea")
        return [await tool_step("ask_research", "call-1", {}, lambda: tool("tea")), await tool("secrets")]

    assert await run(tmp_path, turn, blocking=blocking) == [
        '{"cents":5}',
        "research/ann has given no answer: not those",
    ]


def test_rules_are_by_name_and_a_tool_made_of_steps_is_repeated():
    rules = ToolRules({"search": "repeat", "*": "tell"})
    assert [rules.of("search"), rules.of("pay"), ToolRules({}).of("pay")] == ["repeat", "tell", "doubt"]
    assert rules.of("ask", as_tool("a/b")) == rules.of("pay", once(lambda: None)) == "repeat"
    with pytest.raises(ValueError, match="must be 'doubt', 'tell' or 'repeat', got 'again'"):
        ToolRules({"search": "again"})
    with pytest.raises(ValueError, match="no parameter 'ctx'"):
        once(ignore=("ctx",))(lambda context: None)


@pytest.mark.parametrize(
    ("package", "tried", "said"),
    [
        ("msgspec", "0.1", f"tried with msgspec 0.1, and does not work with {metadata.version('msgspec')}"),
        ("msgspec", metadata.version("msgspec"), "^cannot import name"),
        ("not-installed", "1", "pip install 'not-installed'"),
    ],
)
def test_an_import_that_fails_names_both_versions(package, tried, said):
    with pytest.raises(ImportError, match=said), tried_with(package, tried, extra="extra"):
        from msgspec import gone  # noqa: F401
