"""Which options of a nested call are part of its input."""

import asyncio
import inspect
import itertools
import secrets
from types import SimpleNamespace
from typing import Annotated

import pydantic_ai
import pytest
from langchain_core.prompts import ChatPromptTemplate
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import InjectedToolArg, tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import SecretStr

import cleancut.langgraph
from cleancut import Say, current
from cleancut.adapters.identity.digest import Digester
from cleancut.adapters.identity.scope import Scope
from cleancut.testing import Cluster
from participant.state.warn_once import warn_once

pytestmark = pytest.mark.usefixtures("rig")
PAID = []


def bank(number):
    PAID.append(number)
    return f"receipt {number}"


@tool
async def refund(config: RunnableConfig, customer: Annotated[str, InjectedToolArg] = "") -> str:
    """Refund the current customer."""
    return bank(customer or config["configurable"].get("customer") or config["metadata"]["customer"])


async def book(state, config):
    return {"messages": bank(config["metadata"]["customer"])}


async def pay(ctx: pydantic_ai.RunContext) -> str:
    return bank(ctx.deps or ctx.conversation_id)


BOOKS = StateGraph(MessagesState).add_node(book).add_edge(START, "book").compile()
CLERK = pydantic_ai.Agent(tools=[pay])


async def by_graph(number):
    config = {"metadata": {"customer": number, "request_id": secrets.token_hex()}}
    return (await BOOKS.ainvoke({"messages": "Go."}, config))["messages"][-1].text


async def by_conversation(number):
    return (await CLERK.run("DO pay()", model="openai-chat:m", conversation_id=number)).output


async def replayed(folder, call, before, after, between=lambda kind: None):
    """Make a call for each of `before` in a node, crash, and replay with `after`. Returns the results."""
    PAID.clear()
    numbers = before
    results = []

    async def node(_):
        results[:] = [await call(number) for number in numbers]
        await current().ask("Done?", answer=bool)

    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    kind = cleancut.langgraph.kind("desk", graph)
    async with Cluster(kind("main"), local=str(folder), durability="turn") as cluster:
        host = cluster.participant_of("desk/main")
        await host.ingest("desk/main", Say("go"), token="m1", call=True)
        await cluster.idle()
        await cluster.crash(host.id)
        numbers = after
        results.clear()
        between(kind)
        await cluster.resume()
        await cluster.idle()
        assert not cluster.participant_of("desk/main").parked
        await cluster.answer(cluster.questions()[0].token, True)
        await cluster.call("desk/main", Say("go"), token="m1")
    assert PAID in ([*before], [])
    return results


@pytest.mark.parametrize(
    "call",
    [
        lambda number: refund.ainvoke({}, {"configurable": {"customer": number}}),
        lambda number: refund.ainvoke({}, {"metadata": {"customer": number}}),
        lambda number: refund.ainvoke({"customer": number}),
        by_graph,
        by_conversation,
    ],
    ids=["configurable", "metadata", "injected", "graph", "conversation"],
)
async def test_reordered_calls_get_their_own_records(tmp_path, call):
    first, second = await replayed(tmp_path, call, "AB", "BA")
    assert "receipt B" in first
    assert "receipt A" in second


@pytest.mark.parametrize("at_startup", [False, True])
async def test_an_inferred_name_is_not_input(tmp_path, at_startup):
    agents = [pydantic_ai.Agent("openai-chat:m", tools=[pay])]
    if at_startup:
        agents = {0: agents[0]}  # unlike those of a list, its entries get names

    async def call(number):
        clerk = agents[0]
        return (await clerk.run("DO pay()", deps=number)).output

    def restart(_):
        assert agents[0].name == "clerk"
        other = agents[0]
        other.name = None
        other._infer_name(SimpleNamespace(f_back=inspect.currentframe()))
        assert other.name == "other"

    assert await replayed(tmp_path, call, "A", "A", restart)


async def test_run_infers_the_name_outside_a_turn():
    teller = pydantic_ai.Agent("test")
    await teller.run("DO pay()")
    assert teller.name == "teller"


async def test_a_deploy_may_edit_instructions_from_startup(tmp_path):
    prompts = {"clerk": "Be kind to invoices."}

    async def call(number):
        return (await CLERK.run("DO pay()", model="openai-chat:m", deps=number, instructions=prompts["clerk"])).output

    def deploy(kind):
        prompts["clerk"] = "Be brief with invoices."
        delattr(kind, "__cleancut_definitions__")

    assert await replayed(tmp_path, call, "A", "A", deploy)


async def test_a_template_from_startup_counts_by_its_name_and_its_variables(tmp_path, rig):
    def chain(prompt):
        return ChatPromptTemplate.from_messages([("system", prompt), ("user", "7")]) | ChatOpenAI(model="m")

    chains = {"check": chain("Be kind to {customer}.")}
    answers = itertools.count()
    rig.model.script = lambda call: str(next(answers))

    async def call(number):
        return (await chains["check"].ainvoke({"customer": number})).text

    def deploy(kind):
        chains["check"] = chain("Be brief with {customer}.")
        delattr(kind, "__cleancut_definitions__")

    assert await replayed(tmp_path, call, "AB", "BA", deploy) == ["1", "0"]


async def test_the_warning_about_equal_runs_names_the_kind_and_the_agent(tmp_path, caplog):
    warn_once.cache_clear()
    teller = pydantic_ai.Agent("openai-chat:m", tools=[pay], name="teller")

    async def twice_at_once(number):
        return await asyncio.gather(*(teller.run("Hello.", deps=number) for _ in range(2)))

    await replayed(tmp_path, twice_at_once, "A", "A")
    assert "kind desk: node node starts several runs of 'teller'" in caplog.text


def test_the_credentials_of_a_model_are_not_input():
    class Custom(ChatOpenAI):
        signing_key: SecretStr

    first, second = (Custom(model="m", api_key=key, signing_key=key) for key in "ab")
    assert Digester(Scope(), {}).objects(first) == Digester(Scope(), {}).objects(second)
