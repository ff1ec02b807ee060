"""A long conversation's messages stay objects from turn to turn. The graph must not be able to tell."""

import asyncio
import random
import threading

import pytest

from cleancut import Participant, Rejected
from cleancut.testing import Cluster
from tests.frameworks.adapters.call_counts import calls_in
from tests.support.waiting import until


def past(count):
    from langchain_core.messages import AIMessage, HumanMessage, ToolMessage

    sorts = (
        lambda at: HumanMessage(f"question {at}", id=f"m{at}"),
        lambda at: AIMessage("", id=f"m{at}", tool_calls=[{"id": f"c{at}", "name": "buy", "args": {"what": ["tea"]}}]),
        lambda at: ToolMessage(
            "bought", id=f"m{at}", tool_call_id=f"c{at - 1}", artifact=set() if at % 8 == 2 else None
        ),
        lambda at: AIMessage(
            [{"type": "text", "text": f"answer {at}"}], id=f"m{at}", response_metadata={"a": {"b": 1}}
        ),
    )
    return [sorts[at % 4](at) for at in range(count)]


def change_in_place(message, rng):
    word = f"word {rng.random()}"
    changes = [
        lambda: setattr(message, "content", word),
        lambda: setattr(message, "id", word),
        lambda: setattr(message, "mark", word),
        lambda: setattr(message, "additional_kwargs", {}),
        lambda: message.additional_kwargs.update(seen=word),
        lambda: message.response_metadata.setdefault("a", {}).update(b=word),
        message.response_metadata.clear,
        lambda: vars(message).update(name=word),
    ]
    if getattr(message, "tool_calls", None):
        changes = [*changes, *[lambda: message.tool_calls[0]["args"]["what"].append(word)] * 4]
    if isinstance(getattr(message, "artifact", None), set):
        changes = [*changes, *[lambda: message.artifact.add(word)] * 8]
    rng.choice(changes)()


def writes_of(messages, rng):
    from langchain_core.messages import AIMessage, ChatMessage, RemoveMessage

    old = rng.choice(messages)
    key = f"new {rng.random()}"
    if rng.random() < 0.5:
        change_in_place(old := rng.choice(messages), rng)
    written = rng.choice(
        [
            [],
            [],
            [old],
            [old.model_copy(deep=True)],
            [AIMessage("in its place", id=old.id)],
            [RemoveMessage(rng.choice([message for message in messages if message is not old]).id)],
            [ChatMessage("of another class", role="critic", id=f"{key} critic")] * (rng.random() < 0.2),
        ]
    )
    return [*written, AIMessage("ok", id=key)]


def random_graph(lg, seen, held, **settings):
    def work(name, state):
        messages = state["messages"]
        seen.append([message.model_dump() for message in messages])
        rng = random.Random(f"{name} {seed_of[0]}")
        held[:] = [rng.choice(messages)]
        writes = writes_of(messages, rng)
        if name == "first" and rng.random() < 0.1 and len(seen) > 1:
            raise Rejected("not this time")
        return {"messages": writes}

    async def first(state):
        return work("first", state)

    def second(state):
        assert threading.current_thread() is not threading.main_thread()
        return work("second", state)

    seed_of = [None]
    return lg.chain(first, second, **settings), seed_of


@pytest.mark.thorough(but=["0", "3"])
@pytest.mark.parametrize("seed", range(4))
async def test_nodes_see_the_same_messages_as_with_langgraphs_own_checkpointer(lg, seed):
    from langchain_core.messages import HumanMessage
    from langgraph.checkpoint.memory import InMemorySaver

    async def talk(say, seen, held, seed_of):
        rng = random.Random(seed)
        for number in range(30):
            seed_of[0] = f"{seed} {number}"
            await say([*past(100 * (not number)), HumanMessage("go on", id=f"said {number}")], number)
            if rng.random() < 0.3:  # no run is going on, so this is lost
                change_in_place(held[0], rng)
        return seen

    alone, seed_of = random_graph(lg, wanted := [], held := [], checkpointer=InMemorySaver())
    config = {"configurable": {"thread_id": "ann"}}
    thread = {"configurable": {"thread_id": "ann"}}

    async def say_alone(messages, _):
        nonlocal config
        try:
            await alone.ainvoke({"messages": messages}, config, durability="sync")
        except Rejected:  # a conversation forgets a rejected message
            return
        config = (await alone.aget_state(thread)).config

    await talk(say_alone, wanted, held, seed_of)

    hosted, seed_of = random_graph(lg, found := [], held := [])
    given = []
    kind = lg.kind("desk", hosted, input=lambda _: {"messages": given}, reply=lambda _: None)
    async with Cluster([], hosts=[kind]) as cluster:

        async def say(messages, number):
            given[:] = messages
            await asyncio.gather(cluster.call("desk/ann", "go"), return_exceptions=True)
            if number % 10 == 9:
                await cluster.restore(await cluster.epoch())

        await talk(say, found, held, seed_of)
    assert len(found) == len(wanted) > 40
    for number, (one, other) in enumerate(zip(found, wanted, strict=True)):
        assert one == other, f"node {number} has seen other messages"


@pytest.mark.parametrize(("what", "most"), [("nothing", 0), ("a sleep", 0), ("a change in place", 32)])
async def test_a_turn_reads_and_indexes_no_old_message_again_but_those_around_a_change(lg, tmp_path, what, most):
    async def node(state):
        if state["messages"][-1].text == "a change in place":
            state["messages"][40].content += "!"
        return {"messages": [("ai", "ok")]}

    async def counted(text):
        turn = host.call("desk/ann", text)
        return await calls_in(turn, ["loads_typed", "message", "_item"])

    kind = lg.kind("desk", lg.chain(node), input=lambda text: {"messages": [*past(1000 * (text == "all")), text]})
    async with Participant(hosts=[kind], folder=tmp_path, idle_after=0.05 if what == "a sleep" else None) as host:
        for text in ("all", "hello", "hello"):
            await host.call("desk/ann", text)
        await until(lambda: what != "a sleep" or not host.agents)
        assert await counted(what) < 40 + most
        await host.call("desk/ann", "hello")
        # LangGraph calls this for the new messages of each write, and for the old ones when it makes its index.
        assert await calls_in(host.call("desk/ann", "hello"), ["_coerce_to_messages"]) == 2


async def test_an_input_of_many_messages_costs_each_of_them_once(lg):
    async def node(_):
        return {}

    counts = []
    async with Cluster([], hosts=[lg.kind("desk", lg.chain(node))]) as cluster:
        for count in (200, 400):
            run = lg.Run({"messages": [message.model_dump(exclude={"artifact"}) for message in past(count)]})
            counts.append(await calls_in(cluster.call(f"desk/{count}", run), ["<built-in method builtins.isinstance>"]))
    assert counts[1] < 2.1 * counts[0]
