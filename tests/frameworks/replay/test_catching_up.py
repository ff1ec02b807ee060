"""A turn that runs again knows what was done inside steps that were cancelled or have failed.

A cancelled one begins nothing there.
"""

import asyncio
import logging.handlers
from collections import Counter
from contextlib import suppress

import pytest

from cleancut import Agent, Context, DidNotHappen, History, Participant, Rejected, Say, current, handler
from cleancut.adapters import tool_step
from tests.frameworks.rig import act
from tests.support.waiting import block_until, until


async def pay() -> str:
    return "paid"


def desk(work, clean_up):
    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            seen = []
            try:
                await work(seen)
            except asyncio.CancelledError:
                if not ctx.cancelled:
                    raise
                await clean_up(seen)

    return Desk


async def in_tools(depth, run, call_id="1"):
    return await tool_step(
        f"level {depth}", call_id, {}, run if depth == 1 else lambda: in_tools(depth - 1, run), cut_off="repeat"
    )


async def stopped_and_killed(folder, depth, ends):
    """Each start gives what its cleanup knows. The first one is killed in that."""
    waiting = asyncio.Event()
    known = []

    async def work(seen):
        async def clerk():
            seen.append(await current().step(pay))
            waiting.set()
            with suppress(*[asyncio.CancelledError] * ends):
                await asyncio.Event().wait()

        await in_tools(depth, clerk)

    async def clean_up(seen):
        await current().step(pay, name="refund")
        await current().step(act, "cleanup", idempotent=True)
        known.append(seen)

    async with Participant(hosts=[desk(work, clean_up)], folder=folder) as host:
        if not (await host.ingest("desk/ann", Say("go"), token="1")).duplicate:
            await waiting.wait()
            await host.cancel("desk/ann")
        await until(lambda: known)
    return known


@pytest.mark.thorough(but=["1-True"])
@pytest.mark.parametrize(("depth", "ends"), [(1, False), (3, False), (1, True)])
def test_after_a_kill_the_cleanup_knows_of_a_payment_in_tools_that_were_stopped_or_have_just_ended(rig, depth, ends):
    program = "tests.frameworks.replay.test_catching_up:stopped_and_killed", depth, ends
    rig.kill_at("cleanup", *program)
    assert rig.run(*program) == [["paid"]]


async def test_a_running_tool_does_not_begin_to_take_steps_after_its_turn_is_cancelled(tmp_path):
    begun = asyncio.Event()
    cancelled = asyncio.Event()
    over = asyncio.Event()
    paid = []

    async def clerk():
        begun.set()
        try:
            await cancelled.wait()
            paid.append(await current().step(pay))
        finally:
            over.set()

    async def clean_up(_):
        await over.wait()
        paid.append(await in_tools(1, lambda: current().step(str, "refunded")))

    async with Participant(
        hosts=[desk(lambda _: tool_step("clerk", "1", {}, clerk), clean_up)], folder=tmp_path
    ) as host:
        await host.ingest("desk/ann", Say("go"))
        await begun.wait()
        await host.cancel("desk/ann")
        cancelled.set()
        await until(lambda: "refunded" in paid)
    assert paid == ["refunded"]


@pytest.mark.parametrize(("shielded", "expected"), [(False, ["cleaned up"]), (True, ["paid", "cleaned up"])])
async def test_a_nested_step_starts_after_cancellation_only_if_the_cleanup_awaits_it(tmp_path, shielded, expected):
    begun = asyncio.Event()
    tasks = []
    paid = []

    async def note(what):
        paid.append(what)

    async def clerk():
        await current().step(pay)
        begun.set()
        while not current().cancelled:  # noqa: ASYNC110 - it must continue in the very next round of the loop
            await asyncio.sleep(0)
        await current().step(note, "paid")

    async def work(_):
        tasks.append(asyncio.create_task(in_tools(3, clerk)))
        await (asyncio.shield(tasks[0]) if shielded else tasks[0])

    async def clean_up(_):
        await asyncio.wait(tasks)
        await current().step(note, "cleaned up")

    async with Participant(hosts=[desk(work, clean_up)], folder=tmp_path) as host:
        await host.ingest("desk/ann", Say("go"))
        await begun.wait()
        await host.cancel("desk/ann")
        await until(lambda: "cleaned up" in paid)
    assert paid == expected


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
        return [line.text for line in await host.call("desk/ann", History())]


@pytest.mark.parametrize("error", ["bug", "rejection"])
def test_the_recorded_error_of_a_node_has_the_calls_that_it_has_made(rig, error):
    program = (
        "tests.frameworks.programs.langgraph_programs:tests.frameworks.replay.test_catching_up:pays_and_fails",
        error,
    )
    rig.kill_at("apologise", *program)
    assert rig.run(*program) == ["go", '"pay"', "did pay", '"apologise"', "did apologise"]
    assert rig.tool_calls() == {"pay": 1, "apologise": 1}


async def two_in_doubt(folder, how):
    """Gives the tools about which a person was asked."""
    asked = []
    calls = Counter()
    early = asyncio.Event()

    async def search(name):
        async def run():
            calls[name] += 1
            if how == "question" and asked == [f"tool {name}"]:
                await current().ask("sure?")
            if how == "early" and asked:
                await early.wait()
            return await current().step(act, name, repeatable=True)

        return await in_tools(1, lambda: tool_step(name, name, {}, run), name)

    async def person():
        for parked_turn in host.parked:
            asked.append(parked_turn.step.partition(" (")[0])
            await host.settle(parked_turn.token, DidNotHappen())
        for entry in host.questions() if len(asked) > 1 else ():
            await host.answer(entry.token, "yes")
        if (
            how == "early"
            and asked
            and any("will be parked once" in record.getMessage() for record in log.buffer)
            and not early.is_set()
        ):
            other = "tool milk" if asked == ["tool tea"] else "tool tea"
            await host.settle(
                next(effect.token for effect in await host.effects() if effect.name.startswith(other)), DidNotHappen()
            )
            early.set()
        return reply.done() or len(asked) > 6

    logging.getLogger("cleancut").addHandler(log := logging.handlers.BufferingHandler(100))
    async with Participant(
        hosts=[desk(lambda _: asyncio.gather(search("tea"), search("milk")), None)], folder=folder
    ) as host:
        reply = asyncio.create_task(host.call("desk/ann", Say("go"), token="1"))
        await until(person)
    return len(asked), calls.total()


@pytest.mark.parametrize(("how", "decisions", "calls"), [("plain", 2, 2), ("early", 1, 2), ("question", 3, 3)])
def test_tool_in_doubt_interrupts_a_parallel_tool_only_if_that_waits_for_a_person(rig, how, decisions, calls):
    program = "tests.frameworks.replay.test_catching_up:two_in_doubt", how
    rig.world.hold = lambda _: True
    process = rig.start(*program)
    block_until(lambda: len(rig.held) == 2, "both tools")
    rig.kill(process)
    rig.world.hold = None
    assert rig.run(*program) == [decisions, calls]
