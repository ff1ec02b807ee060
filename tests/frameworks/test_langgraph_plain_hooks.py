"""A plain hook that needs the event loop's thread works, as it does with ``ainvoke``."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_model
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool

from cleancut import Rejected, Say, current
from cleancut.langgraph import kind
from cleancut.testing import Cluster

NEEDS = {
    "sqlite": lambda database: database.execute("select 1"),
    "loop": lambda _: asyncio.get_event_loop().time(),
    "context": lambda _: (current().now(), current().uuid()),
}


def start(hook, **settings):
    graph = create_agent(FakeListChatModel(responses=["ok"]), middleware=[after_model(hook)])
    return Cluster(hosts=[kind("desk", graph)], **settings)


@pytest.mark.parametrize("need", NEEDS)
async def test_it_moves_to_the_loop_once_and_its_change_is_made_once(tmp_path, need):
    starts = []

    def audit(state, runtime):
        starts.append(need)
        state["messages"][-1].content += ", audited"
        NEEDS[need](database)

    with closing(sqlite3.connect(":memory:")) as database:
        async with start(audit, local=tmp_path, durability="turn", strict=True) as team:
            for _ in range(2):
                assert await team.call("desk/ann", Say("hi"), timeout=60) == "ok, audited"
    assert len(starts) == 3


async def test_it_does_not_move_if_that_would_repeat_a_tool(tmp_path):
    paid = []

    @tool
    def pay(whom: str) -> None:
        """Pay someone."""
        paid.append(whom)

    def bill(state, runtime):
        pay.invoke("ann")
        asyncio.get_running_loop()

    async with start(bill, local=tmp_path, durability="turn") as team:
        with pytest.raises(Rejected, match="no running event loop"):
            await team.call("desk/ann", Say("hi"), timeout=60)
    assert paid == ["ann"]
