"""A plain hook that needs the event loop's thread works, as it does with ``ainvoke``."""

import asyncio
import sqlite3
import threading
from asyncio import run_coroutine_threadsafe as submit
from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_model
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool

from cleancut import Rejected, Say, current
from cleancut.langgraph import kind
from cleancut.testing import Cluster

NEEDS = {
    "sqlite": lambda pool: pool[0].execute("select 1"),  # no name leads to this connection
    "loop": lambda _: asyncio.get_event_loop().time(),
    "context": lambda _: (current().now(), current().uuid()),
}


def start(hook, hooks=None, **settings):
    graph = create_agent(FakeListChatModel(responses=["ok"]), middleware=[after_model(hook)])
    return Cluster(hosts=[kind("desk", graph, hooks=hooks)], **settings)


@pytest.mark.parametrize("need", NEEDS)
async def test_it_moves_to_the_loop_once_and_its_change_is_made_once(tmp_path, need):
    starts = []

    def audit(state, runtime):
        starts.append(need)
        state["messages"][-1].content += ", audited"
        NEEDS[need](pool)

    with closing(sqlite3.connect(":memory:")) as database:
        pool = [database]
        async with start(audit, local=tmp_path, durability="turn") as team:
            for _ in range(2):
                assert await team.call("desk/ann", Say("hi"), timeout=60) == "ok, audited"
    moves = need != "context"  # the context works in a thread too
    assert len(starts) == 2 + moves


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


class Audit:
    def __init__(self, database):
        self.database = database

    def write(self):
        self.database.execute("select 1")

    def leave_alone(self):
        asyncio.run(asyncio.sleep(0))


WRITERS = {
    "closure": lambda database: lambda: database.execute("select 1"),
    "method": lambda database: Audit(database).write,
    "cursor": lambda database: Audit(database.cursor()).write,
    "attribute": lambda database: partial(lambda app: app.audit.write(), SimpleNamespace(audit=Audit(database))),
    "key": lambda database: partial(lambda app: app["audit"].write(), {"audit": Audit(database)}),
}


async def runs_on_loop(work, hooks=None):
    """Run a hook that does this work. Return for each of its starts whether it was on the event loop's thread."""
    threads = []

    def audit(state, runtime):
        threads.append(threading.get_ident())
        with suppress(sqlite3.Error):
            work()

    async with start(audit, hooks) as team:
        await team.call("desk/ann", Say("hi"), timeout=60)
    return [thread == threading.get_ident() for thread in threads]


@pytest.mark.parametrize("writer", WRITERS)
async def test_a_hook_that_names_a_bound_connection_runs_once_on_the_loop(writer):
    with closing(sqlite3.connect(":memory:")) as database:
        assert await runs_on_loop(WRITERS[writer](database)) == [True]


def by_coroutine(loop, write):
    async def save():
        write()

    asyncio.run_coroutine_threadsafe(save(), loop).result(10)


def by_alias(loop, write):
    async def save():
        write()

    submit(save(), loop).result(10)


def by_callback(loop, write):
    written = threading.Event()
    loop.call_soon_threadsafe(lambda: (write(), written.set()))
    assert written.wait(10)


@pytest.mark.parametrize("hand_over", [by_coroutine, by_alias, by_callback])
async def test_a_hook_that_hands_its_write_to_the_loop_stays_in_a_thread(hand_over):
    loop = asyncio.get_running_loop()
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table audit (text)")
        work = partial(hand_over, loop, lambda: database.execute("insert into audit values ('answered')"))
        assert await runs_on_loop(work) == [False]
        assert database.execute("select * from audit").fetchall() == [("answered",)]


async def test_a_connection_that_the_hook_does_not_use_leaves_it_in_a_thread():
    with closing(sqlite3.connect(":memory:")) as database:
        assert await runs_on_loop(Audit(database).leave_alone) == [False]


async def test_a_connection_for_all_threads_leaves_the_hook_in_a_thread():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        assert await runs_on_loop(Audit(database).write) == [False]


async def test_a_declared_place_is_used_from_the_start():
    assert await runs_on_loop(asyncio.get_running_loop, hooks="loop") == [True]
    with closing(sqlite3.connect(":memory:")) as database:
        assert await runs_on_loop(Audit(database).write, hooks="thread") == [False]


async def test_a_hook_does_not_leave_its_declared_place():
    with pytest.raises(Rejected, match="no running event loop"):
        await runs_on_loop(asyncio.get_running_loop, hooks="thread")


def test_an_unknown_place_is_refused():
    with pytest.raises(ValueError, match='"loop" or "thread"'):
        start(lambda state, runtime: None, hooks="main")
