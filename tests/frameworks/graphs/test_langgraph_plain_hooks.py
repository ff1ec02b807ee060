"""Where LangChain's plain hooks and prompts run, and what happens to one in the wrong place."""

import asyncio
import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_agent, after_model, dynamic_prompt, wrap_model_call, wrap_tool_call
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool

from cleancut import CallFailed, History, Participant, Rejected, Say, current
from cleancut.langgraph import GetState, kind
from cleancut.langgraph.agent import Begun
from cleancut.testing import Cluster, StandInModel
from tests.e2e.deploys.two_releases import LAST_RELEASE, extract
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

ANN = "desk/ann"
ANSWER = "It is paid."


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        yield connection


class Shop:
    """An agent that pays, and then answers."""

    def __init__(self, model, folder):
        self.model = model
        self.folder = folder
        self.paid = []

    def host(self, middleware, **options):
        @tool
        def pay() -> str:
            """Pay the invoice."""
            self.paid.append("ann")
            return "paid"

        graph = create_agent("openai:any", [pay], middleware=[middleware])
        return Participant(hosts=[kind("desk", graph, **options)], folder=self.folder)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    with StandInModel(lambda call: ANSWER if call.round else [("pay", {})]) as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        yield Shop(model, tmp_path)


def start(middleware, hooks=None):
    graph = create_agent(FakeListChatModel(responses=["ok"]), middleware=[middleware])
    return Cluster(hosts=[kind("desk", graph, hooks=hooks)])


@pytest.mark.parametrize(
    ("decorator", "hooks", "is_on_loop"),
    [
        (after_model, None, False),
        (after_model, "thread", False),
        (after_model, "loop", True),
        (dynamic_prompt, None, True),
        (dynamic_prompt, "thread", False),
        (dynamic_prompt, "loop", True),
    ],
)
async def test_it_runs_once_in_its_place_and_has_its_context(decorator, hooks, is_on_loop):
    threads = []

    def note(*_):
        threads.append(threading.get_ident())
        current().now(), current().uuid()
        return "Help." if decorator is dynamic_prompt else None

    async with start(decorator(note), hooks) as team:
        assert await team.call(ANN, Say("hi"), timeout=60) == "ok"
    assert [thread == threading.get_ident() for thread in threads] == [is_on_loop]


@pytest.mark.parametrize("need", ["sqlite", "loop"])
async def test_a_hook_that_needs_the_loop_names_the_remedy_and_its_call_can_be_retried(shop, database, need):
    starts = []

    @after_agent
    def audit(state, runtime):
        starts.append(need)
        state["messages"][-1].content += " Audited."
        database.execute("select 1") if need == "sqlite" else asyncio.get_running_loop()

    # `rejects=` covers both original errors. A "no" would be final.
    async with shop.host(audit, rejects=(RuntimeError, sqlite3.Error)) as host:
        with pytest.raises(Rejected, match='Pass hooks="loop"'):
            await host.call(ANN, Say("pay"), token="order", timeout=60)
        assert len(starts) == 1
        assert not any(ANSWER in line.text for line in await host.call(ANN, History()))
    async with shop.host(audit, hooks="loop") as host:
        assert await host.call(ANN, Say("pay"), token="order", timeout=60) == f"{ANSWER} Audited."
    assert (shop.paid, len(shop.model.calls)) == (["ann"], 2)


@pytest.mark.parametrize("place", ["loop", "thread"])
async def test_a_message_without_a_caller_becomes_a_dead_letter_that_repeats_nothing(shop, database, place, caplog):
    @after_agent
    def audit(state, runtime):
        database.execute("select 1")

    @dynamic_prompt
    def topic(request):
        return FakeListChatModel(responses=["Help."]).invoke("Which topic?").text if shop.paid else "Pay."

    middleware = audit if place == "loop" else topic
    async with shop.host(middleware) as host:
        await host.ingest(ANN, Say("pay"), token="order")
        assert (await host.client.task("order").wait(timeout=60)).state == "failed"
    assert f'hooks="{place}"' in caplog.text
    assert shop.paid == ["ann"]
    async with shop.host(middleware, hooks=place) as host:
        await host.client.task("order").retry_failed()
        assert (await host.client.task("order").wait(timeout=60)).state == "done"
        assert (await host.call(ANN, History()))[-1].text == ANSWER
    assert (shop.paid, len(shop.model.calls)) == (["ann"], 2)


@pytest.mark.parametrize("decorator", [wrap_model_call, wrap_tool_call])
@pytest.mark.parametrize("when", ["before", "after"])
async def test_a_wrapper_that_needs_the_loop_names_a_remedy_that_works(shop, database, decorator, when):
    def audit(request, handler):
        if when == "after":
            handler(request)
        database.execute("select 1")

    async with shop.host(decorator(audit), hooks="loop") as host:
        with pytest.raises(Rejected, match="Make wrap_model_call or wrap_tool_call async"):
            await host.call(ANN, Say("pay"), token="order", timeout=60)

    async def audit(request, handler):
        database.execute("select 1")
        return await handler(request)

    async with shop.host(decorator(audit)) as host:
        assert await host.call(ANN, Say("pay"), token="order", timeout=60) == ANSWER
    assert shop.paid == ["ann"]


async def test_a_wrapper_is_not_blamed_for_the_error_of_its_model(database):
    class Model(FakeListChatModel):
        def _call(self, *_, **__):
            database.execute("select 1")

    graph = create_agent(Model(responses=[]), middleware=[wrap_model_call(lambda request, handler: handler(request))])
    async with Cluster(hosts=[kind("desk", graph, rejects=(sqlite3.Error,))]) as team:
        with pytest.raises(Rejected, match="in that same thread") as rejection:
            await team.call(ANN, Say("hi"), timeout=60)
    assert "async" not in str(rejection.value)


@pytest.mark.usefixtures("shop")
async def test_a_plain_tool_that_drops_a_step_is_told_to_use_the_blocking_context(tmp_path):
    @tool
    def pay() -> None:
        """Pay the invoice."""
        current().step(print, "paid")

    async with Participant(hosts=[kind("desk", create_agent("openai:any", [pay]))], folder=tmp_path) as host:
        with pytest.raises(CallFailed, match=r"never awaited.*`ctx\.blocking`"):
            await host.call(ANN, Say("pay"), timeout=60)


async def test_the_loop_is_no_remedy_for_a_hook_that_calls_a_tool():
    @tool
    def pay(whom: str) -> None:
        """Pay someone."""

    @after_model
    def bill(state, runtime):
        pay.invoke("ann")
        asyncio.get_running_loop()

    async with start(bill) as team:
        with pytest.raises(Rejected, match="no running event loop") as rejection:
            await team.call(ANN, Say("hi"), timeout=60)
    assert "hooks=" not in str(rejection.value)


def test_an_unknown_place_is_refused():
    with pytest.raises(ValueError, match='"loop" or "thread"'):
        start(after_model(lambda state, runtime: None), hooks="main")


@pytest.mark.parametrize("place", ["loop", "thread"])
async def test_in_a_run_of_an_earlier_release_a_node_starts_again_without_its_changes(database, monkeypatch, place):
    def edit(state):
        state["messages"][-1].content += ", checked"

    @after_model
    def audit(state, runtime):
        edit(state)
        database.execute("select 1")

    @dynamic_prompt
    def topic(request):
        edit(request.state)
        return FakeListChatModel(responses=["Help."]).invoke("Which topic?").text

    monkeypatch.setattr("cleancut.langgraph.agent.Begun", lambda *fields, **_newer: Begun(*fields))
    async with start(audit if place == "loop" else topic) as team:
        await team.call(ANN, Say("hi"), timeout=60)
        texts = [message["content"] for message in (await team.call(ANN, GetState()))["messages"]]
    assert texts == (["hi", "ok, checked"] if place == "loop" else ["hi, checked", "ok"])


@pytest.mark.thorough
@pytest.mark.timeout(300)
@pytest.mark.parametrize("level", [0, 3])
def test_a_message_of_the_last_release_continues_without_an_edit_and_the_next_one_stops(tmp_path, level):
    extract(LAST_RELEASE, tmp_path / "release")
    program = tmp_path / "shop.py"
    program.write_text((Path(__file__).parents[1] / "programs/plain_hooks_program.py").read_text("utf-8"))

    def run(code, *arguments):
        variables = ENVIRONMENT | {"PYTHONPATH": str(code)}
        command = [sys.executable, program, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run(tmp_path / "release", "begin", str(level))
    assert json.loads(run(ROOT, "finish", "3")) == {
        "hook": "Done. Audited.",
        "prompt": "Done.",
        "nested": '{"delegate":"Done. Audited."}',
        "new": "failed",
    }
    assert sorted((tmp_path / "paid.txt").read_text().split()) == ["hook", "nested", "prompt"]
