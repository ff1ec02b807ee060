"""A change in place to a graph's state is saved like a write, once, and the history shows it."""

import asyncio
import operator
from collections import Counter
from dataclasses import dataclass, field
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime
from langgraph.types import Command, interrupt

from cleancut import History, Participant, current
from cleancut.langgraph import GetState, Run, kind
from tests.support.waiting import until

ANN = "desk/ann"


@dataclass
class Order:
    status: str = "new"
    items: list = field(default_factory=list)


class State(TypedDict, total=False):
    data: Any
    log: Annotated[list, operator.add]


def graph_of(*nodes, parallel=False, state=State):
    builder = StateGraph(state)
    previous = START
    for number, node in enumerate(nodes):
        builder.add_node(f"n{number}", node).add_edge(previous, f"n{number}")
        previous = START if parallel else f"n{number}"
    return builder.compile()


async def asks(state):
    await current().ask("Sure?")


async def run_with_restart(folder, graph, given):
    """Stop the participant at the graph's question. Return the state that a third participant finds at the end."""
    desk = kind("desk", graph, input=lambda _: given())
    async with Participant(hosts=[desk], folder=folder) as host:
        await host.ingest(ANN, "go", token="order", call=True)
        await until(host.questions)
    async with Participant(hosts=[desk], folder=folder) as host:
        await until(host.questions)
        await host.answer(host.questions()[0].token, True)
        await host.call(ANN, "go", token="order", timeout=60)
    async with Participant(hosts=[desk], folder=folder) as host:
        return await host.call(ANN, GetState())


def change_everything(state):
    data = state["data"]
    data["order"].status = "paid"
    data["order"].items.append("tea")
    data["rows"][1]["count"] += 1
    del data["rows"][0]
    data["seen"].add(2)
    del data["old"]
    state["log"].insert(0, "first")
    return {"log": ["last"]}


def everything():
    return {"data": {"order": Order(), "rows": [{}, {"count": 1}], "seen": {1}, "old": 1}, "log": ["given"]}


CHANGED = {
    "data": {"order": {"status": "paid", "items": ["tea"]}, "rows": [{"count": 2}], "seen": [1, 2]},
    "log": ["first", "given", "last"],
}


@pytest.mark.parametrize("layout", ["sequence", "parallel", "inner graph"])
async def test_a_change_survives_a_restart_and_its_node_runs_once(tmp_path, layout):
    runs = []

    async def changes(state):
        runs.append(1)
        return change_everything(state)

    async def calls_graph(state):
        output = await graph_of(changes, asks).ainvoke(state)
        return {"data": output["data"] | {"log": output["log"]}}

    graph = graph_of(calls_graph) if layout == "inner graph" else graph_of(changes, asks, parallel=layout == "parallel")
    state = await run_with_restart(tmp_path, graph, everything)
    if layout == "inner graph":
        state["log"] = state["data"].pop("log")
    assert state == CHANGED
    assert len(runs) == 1


@pytest.mark.parametrize("finished_node_appends", [False, True])
async def test_a_change_of_an_interrupted_node_is_made_once(tmp_path, finished_node_appends):
    has_appended = asyncio.Event()
    has_finished = asyncio.Event()

    async def finishes(state):
        await has_appended.wait()
        state["log"] += ["finished"] * finished_node_appends
        has_finished.set()

    async def waits(state):
        state["log"].append("waits")
        state["data"]["count"] += 1
        has_appended.set()
        await has_finished.wait()
        await asks(state)

    graph = graph_of(finishes, waits, parallel=True)
    state = await run_with_restart(tmp_path, graph, lambda: {"data": {"count": 0}, "log": ["given"]})
    assert Counter(state["log"]) == Counter(given=1, waits=1, finished=finished_node_appends)
    assert state["data"] == {"count": 1}


async def test_a_node_that_interrupts_starts_again_without_its_changes(tmp_path):
    def confirms(state):
        state["log"].append("asked")
        interrupt("Sure?")
        return {"data": state["log"]}

    alone = graph_of(confirms).copy({"checkpointer": InMemorySaver()})
    config = {"configurable": {"thread_id": "ann"}}
    alone.invoke({"log": []}, config, durability="sync")
    async with Participant(hosts=[kind("desk", graph_of(confirms))], folder=tmp_path) as host:
        reply = asyncio.create_task(host.call(ANN, Run({"log": []}), timeout=60))
        await until(host.questions)
        await host.answer(host.questions()[0].token, True)
        assert await reply == alone.invoke(Command(resume=True), config) == {"log": ["asked"], "data": ["asked"]}


async def test_a_finished_tool_keeps_its_change_while_its_node_runs_again(tmp_path):
    runs = []

    @tool
    def note(runtime: ToolRuntime) -> str:
        """Add to the log."""
        runs.append(1)
        runtime.state["log"].append("tool")
        return "noted"

    async def calls_tool(state):
        state["log"].append("node")
        call = AIMessage("", tool_calls=[{"name": "note", "args": {}, "id": "c1"}])
        await ToolNode([note]).ainvoke({**state, "messages": [call]})
        await asks(state)

    state = await run_with_restart(tmp_path, graph_of(calls_tool), lambda: {"log": []})
    assert state["log"] == ["node", "tool"]
    assert len(runs) == 1


async def test_a_client_may_be_put_into_the_state(tmp_path, caplog):
    def connects(state):
        state["data"]["client"] = object()

    graph = graph_of(connects, lambda state: {"log": sorted(state["data"])})
    async with Participant(hosts=[kind("desk", graph)], folder=tmp_path) as host:
        assert (await host.call(ANN, Run({"data": {"a": 1}}), timeout=60))["log"] == ["a", "client"]
    assert "data in a graph's state was changed in place to something that cannot be saved" in caplog.text


def assigns(state):
    state["messages"][-1].content = "withheld"


def assigns_and_returns(state):
    assigns(state)
    return {"messages": [state["messages"][-1]]}


def replaces(state):
    state["messages"][-1] = AIMessage("withheld")


def edits_block(state):
    state["messages"][-1].content[0]["text"] = "withheld"


@pytest.mark.parametrize("earlier", [0, 70], ids=["short", "long"])
@pytest.mark.parametrize("guardrail", [assigns, assigns_and_returns, replaces, edits_block])
async def test_the_history_and_the_next_message_have_what_the_caller_got(tmp_path, guardrail, earlier):
    def answers(state):
        return {"messages": [AIMessage([{"type": "text", "text": "the code is 1234"}])]}

    graph = graph_of(answers, guardrail, state=MessagesState)
    desk = kind("desk", graph, input=lambda text: {"messages": [("system", "Be brief")] * earlier + [("user", text)]})
    async with Participant(hosts=[desk], folder=tmp_path) as host:
        assert [await host.call(ANN, text, timeout=60) for text in ("one", "two")] == ["withheld"] * 2
        assert [line.text for line in await host.call(ANN, History())] == ["one", "withheld", "two", "withheld"]
        assert "1234" not in str([message["content"] for message in (await host.call(ANN, GetState()))["messages"]])


async def test_an_answer_that_is_appended_in_place_is_in_the_history(tmp_path):
    graph = graph_of(lambda state: state["messages"].append(AIMessage("hello")), state=MessagesState)
    async with Participant(hosts=[kind("desk", graph)], folder=tmp_path) as host:
        assert [await host.call(ANN, text, timeout=60) for text in ("one", "two")] == ["hello"] * 2
        assert [line.text for line in await host.call(ANN, History())] == ["one", "hello", "two", "hello"]
