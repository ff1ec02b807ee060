"""`cleancut.langgraph.Saver`: LangGraph's own suite, web workers, and what a long conversation writes."""

import asyncio
import importlib
from typing import Annotated, TypedDict

import pytest

from cleancut import BlockingClient, Client, LocalProtocolError, Participant
from tests.support.waiting import block_until


@pytest.fixture
def lg():
    return importlib.import_module("tests.frameworks.programs.langgraph_programs")


@pytest.fixture
async def host(lg, tmp_path):
    async with Participant(hosts=[lg.Threads], folder=tmp_path / "data") as running:
        yield running


def echo(state):
    return {"messages": [("ai", f"re {state['messages'][-1].text[:9]}")]}


def thread(name):
    return {"configurable": {"thread_id": name}}


def texts(values):
    return [message.text for message in values["messages"]]


async def test_it_passes_the_whole_conformance_suite(lg, host):
    from langgraph.checkpoint.conformance import checkpointer_test, validate

    @checkpointer_test(name="Cleancut")
    async def saver():
        yield lg.Saver(host)

    results = (await validate(saver)).results
    assert {name: result.failures for name, result in results.items() if result.failures} == {}
    assert {"put", "list", "prune", "delete_for_runs", "copy_thread"} <= results.keys()
    assert all(result.detected and result.tests_passed for result in results.values())


async def test_workers_share_a_thread_also_after_one_has_pruned_or_deleted_it(lg, host, tmp_path):
    ann = thread("ann/1 ü")
    async with Client(folder=tmp_path / "data") as client:
        with BlockingClient(folder=tmp_path / "data") as blocking:
            one, two = (lg.chain(echo, checkpointer=lg.Saver(connection)) for connection in (client, blocking))
            await one.ainvoke({"messages": ["a"]}, ann)
            await asyncio.to_thread(two.invoke, {"messages": ["b"]}, ann)
            await asyncio.to_thread(two.checkpointer.prune, ["ann/1 ü"])
            assert texts(await one.ainvoke({"messages": ["c"]}, ann)) == ["a", "re a", "b", "re b", "c", "re c"]
            assert len(await asyncio.to_thread(lambda: list(one.get_state_history(ann)))) == 4
            await asyncio.gather(*(app.ainvoke({"messages": ["d"]}, ann) for app in (one, two)))
            old = (await one.aget_state(ann)).values
            assert texts(old)[-2:] == ["d", "re d"]
            await two.checkpointer.adelete_thread("ann/1 ü")
            assert [checkpoint async for checkpoint in one.checkpointer.alist(None)] == []
            await one.aupdate_state(ann, old, as_node="echo")  # it still believes that the thread has these messages
            assert (await two.aget_state(ann)).values == old
            assert {
                checkpoint.config["configurable"]["thread_id"] async for checkpoint in two.checkpointer.alist(None)
            } == {"ann/1 ü"}
            with pytest.raises(LocalProtocolError, match=r"Use graph\.ainvoke"):
                one.get_state(ann)


async def test_interrupts_time_travel_and_values_larger_than_a_batch_survive_a_restart(lg, tmp_path, monkeypatch):
    from langgraph.types import Command

    for module in ("saver", "threads"):
        monkeypatch.setattr(f"cleancut.langgraph.{module}.BATCH_BYTES", 2000)

    def ask(state):
        return {"messages": [lg.interrupt("what?")]}

    said = [f"{number} " * 300 for number in range(40)]
    async with Participant(hosts=[lg.Threads], folder=tmp_path / "data") as host:
        await lg.chain(ask, echo, checkpointer=lg.Saver(host)).ainvoke({"messages": said}, thread(""))
    async with Participant(hosts=[lg.Threads], folder=tmp_path / "data") as host:
        app = lg.chain(ask, echo, checkpointer=lg.Saver(host))
        waiting = await app.aget_state(thread(""))
        assert texts(await app.ainvoke(Command(resume="tea"), thread(""))) == [*said, "tea", "re tea"]
        fork = await app.aupdate_state(waiting.config, {"messages": ["milk"]}, as_node="ask")
        assert texts(await app.ainvoke(None, fork)) == [*said, "milk", "re milk"]


async def test_pruning_keeps_the_data_that_a_delta_channel_needs(lg, host):
    from langgraph.channels import DeltaChannel
    from langgraph.graph.message import _messages_delta_reducer

    class State(TypedDict):
        messages: Annotated[list, DeltaChannel(_messages_delta_reducer, snapshot_frequency=6)]

    app = lg.chain(echo, state=State, checkpointer=lg.Saver(host))
    for said in "abcde":
        output = await app.ainvoke({"messages": [said]}, thread("t"))
    await app.checkpointer.aprune(["t"])
    await app.checkpointer.acopy_thread("t", "copy")
    assert 1 < len([checkpoint async for checkpoint in app.checkpointer.alist(thread("copy"))]) < 15
    assert texts((await app.aget_state(thread("copy"))).values) == texts(output)
    assert len(texts(output)) == 10


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_200_turns_write_under_2_percent_of_the_bytes_of_the_sqlite_saver(rig):
    process = rig.start("tests.frameworks.programs.langgraph_programs:cost")
    block_until(process.ended, "the turns end", 550)
    written = {name: figures[0] for name, figures in process.result().items()}
    assert max(written["kind"], written["Saver"]) < written["SqliteSaver"] / 50, written


async def test_a_message_that_is_changed_in_place_changes_in_no_earlier_checkpoint(lg, host):
    def mark(state):
        first = state["messages"][0]
        first.additional_kwargs.setdefault("seen", []).append(len(state["messages"]))
        return {"messages": [("ai", "done")]}

    app = lg.chain(mark, checkpointer=lg.Saver(host))
    for said in "abc":
        await app.ainvoke({"messages": [said]}, thread("t"), durability="sync")
    past = [snapshot.values["messages"] async for snapshot in app.aget_state_history(thread("t")) if not snapshot.next]
    assert [message[0].additional_kwargs for message in past] == [{"seen": [1, 3, 5]}, {"seen": [1, 3]}, {"seen": [1]}]
    assert not any(message.additional_kwargs for message in past[0][1:])
