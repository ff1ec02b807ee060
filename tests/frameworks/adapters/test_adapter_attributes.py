"""The adapters' own agents pass the checks of attributes and of steps without ``await``."""

from importlib import import_module

import pytest

from cleancut import Say
from cleancut.testing import Cluster


def stock() -> int:
    return 7


def pydantic_ai_kind():
    pydantic_ai = pytest.importorskip("pydantic_ai")
    return import_module("cleancut.pydantic_ai").kind("desk", pydantic_ai.Agent("test", tools=[stock]))


def langgraph_kind():
    graphs = pytest.importorskip("langgraph.graph")
    graph = graphs.StateGraph(graphs.MessagesState)
    graph.add_node("answer", lambda _: {"messages": [("ai", str(stock()))]})
    graph.set_entry_point("answer")
    return import_module("cleancut.langgraph").kind("desk", graph.compile())


@pytest.mark.parametrize("make_kind", [pydantic_ai_kind, langgraph_kind])
async def test_a_conversation_passes_the_checks(make_kind):
    async with Cluster(hosts=[make_kind()]) as cluster:
        for _ in range(2):
            assert "7" in await cluster.call("desk/ann", Say("How many are left?"))
