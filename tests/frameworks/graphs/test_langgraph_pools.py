"""Threads that a node starts by itself. `compared_langgraph` has a pool under kills."""

import asyncio
import contextvars
import logging.handlers
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cleancut import CallCancelled, History, Participant
from tests.support.waiting import until

HERE = "tests.frameworks.programs.langgraph_programs:tests.frameworks.graphs.test_langgraph_pools:"
OWN = contextvars.ContextVar("the program's own", default="unset")


def desk_and_tool(node, paid):
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph

    from cleancut.langgraph import kind

    @tool
    def pay(whom: str) -> str:
        """Pay somebody."""
        paid.append([whom, OWN.get()])
        return f"paid {whom}"

    return kind("desk", StateGraph(MessagesState).add_node("work", node).add_edge(START, "work").compile()), pay


async def pays_in_a_thread(folder, how):
    paid = []
    answered = threading.Event()
    lasting = ThreadPoolExecutor()
    logging.getLogger("cleancut").addHandler(log := logging.handlers.BufferingHandler(100))

    def in_block(_):
        OWN.set("set")
        with ThreadPoolExecutor() as pool:
            pool.submit(pay.invoke, "ann").result()

    async def on_the_loop(state):
        in_block(state)

    def lasting_pool(_):
        lasting.submit(pay.invoke, "ann").result()

    def bare_thread(_):
        (thread := threading.Thread(target=pay.invoke, args=["ann"])).start()
        thread.join()

    def left_behind(_):
        lasting.submit(lambda: answered.wait() and pay.invoke("ann"))

    desk, pay = desk_and_tool(locals()[how], paid)
    async with Participant(hosts=[desk], folder=folder) as host:
        await host.call("desk/ann", "go")
        answered.set()
        await until(lambda: paid)
    return paid, any("outside of a turn, so it is not recorded" in record.getMessage() for record in log.buffer)


@pytest.mark.thorough(but=["in_block", "bare_thread"])
@pytest.mark.parametrize("how", ["in_block", "on_the_loop", "lasting_pool", "bare_thread", "left_behind"])
def test_a_tool_works_in_any_thread_and_the_log_warns_if_a_running_node_cannot_make_it_a_step(rig, how):
    assert rig.run(HERE + "pays_in_a_thread", how) == [[["ann", "unset"]], how not in {"in_block", "left_behind"}]


async def stopped_between_two_payments(folder):
    paid = []
    (between, stopped, over) = (threading.Event() for _ in range(3))

    def both():
        try:
            pay.invoke("ann")
            between.set()
            stopped.wait()
            pay.invoke("bob")
        finally:
            over.set()

    def node(_):
        with ThreadPoolExecutor() as pool:
            pool.submit(both)

    desk, pay = desk_and_tool(node, paid)
    async with Participant(hosts=[desk], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "go"))
        await until(between.is_set)
        await host.cancel("desk/ann")
        with suppress(CallCancelled):
            await reply
        stopped.set()
        await until(over.is_set)
        return paid, (await host.call("desk/ann", History()))[-1].text


def test_a_stop_reaches_the_threads_of_a_pool_and_keeps_what_they_have_paid(rig):
    assert rig.run(HERE + "stopped_between_two_payments") == [[["ann", "unset"]], "paid ann"]
