"""A turn that runs again knows what was done inside steps that were cancelled or have failed. A cancelled one begins nothing there."""

import asyncio
from contextlib import suppress

import pytest

from cleancut import Agent, Context, History, Participant, Rejected, Say, current, handler
from cleancut.adapters import tool_step
from tests.frameworks.rig import act
from tests.waiting import until


async def pay() -> str:
    return "paid"


def desk(work, tidy_up):
    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            seen = []
            try:
                await work(seen)
            except asyncio.CancelledError:
                if not ctx.cancelled:
                    raise
                await tidy_up(seen)

    return Desk


async def in_tools(depth, run):
    return await tool_step(f"level {depth}", "1", {}, run if depth == 1 else lambda: in_tools(depth - 1, run), cut_off="repeat")  # fmt: skip


async def stopped_and_killed(folder, depth, ends):
    """Each start gives what its tidying knows. The first one is killed in that."""
    waiting, known = asyncio.Event(), []

    async def work(seen):
        async def clerk():
            seen.append(await current().step(pay))
            waiting.set()
            with suppress(*[asyncio.CancelledError] * ends):
                await asyncio.Event().wait()

        await in_tools(depth, clerk)

    async def tidy_up(seen):
        await current().step(pay, name="refund")
        await current().step(act, "tidy", idempotent=True)
        known.append(seen)

    async with Participant(hosts=[desk(work, tidy_up)], folder=folder) as host:
        if not (await host.ingest("desk/ann", Say("go"), token="1")).duplicate:
            await waiting.wait()
            await host.cancel("desk/ann")
        await until(lambda: known)
    return known


@pytest.mark.parametrize(("depth", "ends"), [(1, False), (3, False), (1, True)])
def test_after_a_kill_the_tidying_knows_of_a_payment_in_tools_that_were_stopped_or_have_just_ended(rig, depth, ends):
    program = "tests.frameworks.test_catching_up:stopped_and_killed", depth, ends
    rig.kill_at("tidy", *program)
    assert rig.run(*program) == [["paid"]]


async def test_a_tool_does_not_begin_to_take_steps_while_its_turn_tidies_up(tmp_path):
    begun, tidying, over, paid = asyncio.Event(), asyncio.Event(), asyncio.Event(), []

    async def clerk():
        begun.set()
        try:
            await tidying.wait()
            paid.append(await current().step(pay))
        finally:
            over.set()

    async def tidy_up(_):
        tidying.set()
        await over.wait()
        paid.append(await in_tools(1, lambda: current().step(str, "refunded")))

    async with Participant(
        hosts=[desk(lambda _: tool_step("clerk", "1", {}, clerk), tidy_up)], folder=tmp_path
    ) as host:
        await host.ingest("desk/ann", Say("go"))
        await begun.wait()
        await host.cancel("desk/ann")
        await until(lambda: "refunded" in paid)
    assert paid == ["refunded"]


async def pays_and_fails(folder, error):
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph

    from cleancut.langgraph import kind

    def graph_of(node):
        return StateGraph(MessagesState).add_node("only", node).add_edge(START, "only").compile()

    @tool
    async def do(what: str) -> str:
        """Act."""
        return await act(what)

    async def inner(_):
        await do.ainvoke("pay")
        raise {"bug": ValueError, "rejection": Rejected}[error]("no receipt")

    async def outer(state):
        with suppress(ValueError, Rejected):
            await graph_of(inner).ainvoke(state)
        await do.ainvoke("apologise")

    async with Participant(hosts=[kind("desk", graph_of(outer), cut_off="repeat")], folder=folder) as host:
        await host.call("desk/ann", "go", token="1")
        return [each.text for each in await host.call("desk/ann", History())]


@pytest.mark.parametrize("error", ["bug", "rejection"])
def test_the_recorded_error_of_a_node_has_the_calls_that_it_has_made(rig, error):
    program = "tests.frameworks.langgraph_programs:tests.frameworks.test_catching_up:pays_and_fails", error
    rig.kill_at("apologise", *program)
    assert rig.run(*program) == ["go", '"pay"', "did pay", '"apologise"', "did apologise"]
    assert rig.tool_calls() == {"pay": 1, "apologise": 1}
