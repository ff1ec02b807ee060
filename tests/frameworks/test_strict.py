"""Programs that a crash would make repeat or lose work fail under `strict`, and their remedies pass."""

import asyncio
import contextlib
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TypedDict

import agents
import httpx
import pydantic_ai
import pytest
import requests
from langchain_core.tools import tool
from langgraph.config import get_store
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import get_runtime
from langgraph.store.memory import InMemoryStore
from langgraph.types import RetryPolicy, interrupt
from pydantic_ai.capabilities import PrefixTools
from pydantic_ai.models.test import TestModel as CallsEveryTool

from cleancut import (
    Agent,
    CallFailed,
    DeadLetter,
    History,
    Limit,
    Participant,
    Say,
    current,
    handler,
    langgraph,
    once,
    openai_agents,
)
from cleancut import pydantic_ai as pydantic_adapter
from cleancut.adapters import identified_by, unrecorded
from cleancut.adapters.recording import clients
from cleancut.testing import StandInModel
from protocol.errors import ConfigError
from tests.operator_world import shop
from tests.waiting import until

ANN = "desk/ann"
PAID = []


def pay() -> str:
    """Pay the invoice."""
    PAID.append(1)
    return "paid"


pay_tool = tool(pay)
pay_once = once(pay)


class State(TypedDict):
    text: str
    order: dict


@dataclass
class Basket:
    items: list = field(default_factory=list)


@pytest.fixture(autouse=True)
def model(monkeypatch):
    PAID.clear()
    agents.set_tracing_disabled(True)
    recording = threading.Event()
    for module in (clients, unrecorded):
        monkeypatch.setattr(module, "RECORDS_REQUESTS", recording)
    with StandInModel(lambda call: "done" if call.round or not call.tools else [(min(call.tools), {})]) as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        yield model


@pytest.fixture
def ask(tmp_path_factory):
    async def ask(kind, *, strict=True):
        async with Participant(hosts=[kind], folder=tmp_path_factory.mktemp("desk"), strict=strict) as host:
            return await host.call(ANN, Say("go"), timeout=60)

    return ask


def graph_kind(*nodes, store=None, **options):
    builder = StateGraph(State).add_sequence([(f"n{number}", node) for number, node in enumerate(nodes)])
    graph = builder.add_edge(START, "n0").compile(store=store)
    return langgraph.kind("desk", graph, input=lambda text: {"text": text, "order": {"status": "new"}}, **options)


def handler_kind(body):
    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx, say: Say) -> None:
            await body()

    return Desk


def sdk_agent(**options):
    return agents.Agent("clerk", tools=[agents.function_tool(pay, **options)])


async def streamed_run():
    async for _ in agents.Runner.run_streamed(sdk_agent(), "go").stream_events():
        pass


PLAIN_RUNS = {
    "run": lambda: agents.Runner.run(sdk_agent(), "go"),
    "run_streamed": streamed_run,
    "pydantic-ai": lambda: pydantic_ai.Agent(CallsEveryTool(), tools=[pay]).run("go"),
    "langchain": lambda: pay_tool.ainvoke({}),
}


@pytest.mark.parametrize("name", PLAIN_RUNS)
async def test_a_handler_may_run_a_framework_directly_only_in_a_step(ask, name):
    async def run() -> None:
        await PLAIN_RUNS[name]()

    with pytest.raises(CallFailed, match="without steps"):
        await ask(handler_kind(run))
    assert not PAID
    await ask(handler_kind(lambda: current().step(run)))
    await ask(handler_kind(run), strict=False)
    assert len(PAID) == 2


WITHOUT_ADAPTER = """
import asyncio, sys, agents, cleancut

class Desk(cleancut.Agent, kind="desk"):
    @cleancut.handler
    async def on_say(self, ctx, say: cleancut.Say) -> None:
        await agents.Runner.run(agents.Agent("clerk"), "go")

async def main():
    async with cleancut.Participant(hosts=[Desk], folder=sys.argv[1], strict=True) as host:
        await host.call("desk/ann", "go")

agents.set_tracing_disabled(True)
asyncio.run(main())
"""


@pytest.mark.thorough
def test_a_plain_run_fails_in_a_program_that_imports_no_adapter(tmp_path):
    ended = subprocess.run(
        [sys.executable, "-c", WITHOUT_ADAPTER, tmp_path], capture_output=True, text=True, check=False
    )
    assert "Use cleancut.openai_agents.run" in ended.stderr


async def test_a_blocking_call_in_an_async_node_can_be_fixed_and_retried(tmp_path):
    async def blocking(state):
        await pay_tool.ainvoke({})
        with contextlib.suppress(Exception):
            pay_tool.invoke({})

    async def fixed(state):
        await pay_tool.ainvoke({})
        with identified_by("second"):
            await pay_tool.ainvoke({})

    async with Participant(hosts=[graph_kind(blocking)], folder=tmp_path, strict=True) as host:
        await host.ingest(ANN, Say("go"), token="order")
        assert (await host.client.task("order").wait(timeout=60)).state == "failed"
        assert (await host.call(ANN, History()))[-1].text == "paid"
        await host.client.task("order").retry_failed()
        assert ((await host.client.task("order").wait(timeout=60)).state, len(PAID)) == ("failed", 1)
    async with Participant(hosts=[graph_kind(fixed)], folder=tmp_path, strict=True) as host:
        await host.client.task("order").retry_failed()
        assert ((await host.client.task("order").wait(timeout=60)).state, len(PAID)) == ("done", 2)


@pytest.mark.parametrize("work", [lambda: pay_tool.invoke({}), pay_once], ids=["tool", "once"])
async def test_a_thread_needs_the_context_of_its_node(ask, work):
    def quietly():
        with contextlib.suppress(Exception):
            work()

    def in_thread(state):
        thread = threading.Thread(target=quietly)
        thread.start()
        thread.join()

    async def in_executor(state):
        await asyncio.get_running_loop().run_in_executor(None, work)

    with ThreadPoolExecutor(1) as pool:
        for node in (in_thread, in_executor, lambda state: pool.submit(quietly).result()):
            with pytest.raises(CallFailed, match="without the context variables"):
                await ask(graph_kind(node))
        assert not PAID
        await ask(graph_kind(lambda state: pool.submit(contextvars.copy_context().run, quietly).result()))
    assert len(PAID) == 1


@pytest.mark.parametrize(
    "run", [PLAIN_RUNS["pydantic-ai"], PLAIN_RUNS["langchain"], task(pay)], ids=["run", "tool", "task"]
)
async def test_runs_that_look_equal_need_a_declared_identity(ask, run):
    async def twice(state):
        await run()
        await run()

    async def declared(state):
        with identified_by("samples"):
            await twice(state)

    await ask(graph_kind(declared))
    assert len(PAID) == 2
    with pytest.raises(CallFailed, match="input looks the same"):
        await ask(graph_kind(twice))


async def test_the_retry_of_a_failed_call_needs_no_identity(ask):
    @tool
    def search() -> str:
        """Fails at first."""
        pay()
        return ["found"][2 - len(PAID)]

    async def node(state):
        return {"text": await search.with_retry(wait_exponential_jitter=False).ainvoke({})}

    assert (await ask(graph_kind(node, cut_off="repeat")))["text"] == "found"


@pytest.mark.parametrize("in_failing_node", [False, True])
@pytest.mark.parametrize(
    ("effect", "outcome"),
    [
        (pay_once, "failed"),
        (lambda: tool(pay_once).invoke({}), "done"),
        (lambda: current().blocking.step(pay, key="invoice"), "done"),
    ],
    ids=["step", "tool", "keyed"],
)
async def test_a_late_retry_repeats_no_step(tmp_path, effect, outcome, in_failing_node):
    outages = [OSError()]

    def first(state):
        if state["text"] == "order" and not in_failing_node:
            effect()

    def second(state):
        if state["text"] == "order" and in_failing_node:
            effect()
        if outages:
            raise outages.pop()

    desk = graph_kind(first, second)
    desk.failure = DeadLetter()
    async with Participant(hosts=[desk], folder=tmp_path, strict=True) as host:
        await host.ingest(ANN, Say("order"), token="order")
        order = host.client.task("order")
        await order.wait(timeout=60)
        await host.call(ANN, "hello")
        for _ in range(2):
            await order.retry_failed()
            assert ((await order.wait(timeout=60)).state, len(PAID)) == (outcome, 1)


async def test_changes_to_a_graphs_context_survive_a_restart(tmp_path):
    def adding(item):
        return lambda state: get_runtime().context.items.append(item)

    @tool
    def add() -> None:
        """Add an item."""
        get_runtime().context.items.append("tool")

    inner = StateGraph(State).add_node("add", adding("inner node")).add_edge(START, "add").compile()

    async def waits(state):
        await inner.ainvoke(state)
        after_node = list(get_runtime().context.items)
        await add.ainvoke({})
        await current().ask("Sure?")
        return {"order": {"seen": [after_node, get_runtime().context.items]}}

    async def reads(state):
        await current().ask("Really?")
        return {"text": " ".join(get_runtime().context.items)}

    desk = graph_kind(adding("node"), waits, reads, context=lambda ctx: Basket())
    for answered, next_question in ((None, "Sure?"), ("Sure?", "Really?"), ("Really?", None)):
        async with Participant(hosts=[desk], folder=tmp_path) as host:
            await host.ingest(ANN, Say("go"), token="order", call=True)
            if answered:
                await until(host.questions)
                await host.answer(host.questions()[0].token, True)
            if next_question:
                await until(lambda wanted=next_question: [asked.question for asked in host.questions()] == [wanted])
            else:
                state = await host.call(ANN, Say("go"), token="order")
    assert state["order"]["seen"] == [["node", "inner node"], ["node", "inner node", "tool"]]
    assert state["text"] == "node inner node tool"


async def test_a_node_must_return_what_it_changes(ask):
    def in_place(state):
        state["order"]["status"] = "paid"

    with pytest.raises(CallFailed, match="order in a graph's state was changed in place"):
        await ask(graph_kind(in_place))
    assert (await ask(graph_kind(lambda state: in_place(state) or state)))["order"] == {"status": "paid"}


async def test_a_memory_store_may_only_be_read(ask):
    class Scratch(InMemoryStore): ...

    def write(state):
        get_store().put(("users",), "ann", {})

    async def write_async(state):
        await get_store().aput(("users",), "ann", {})

    for node in (write, write_async):
        with pytest.raises(CallFailed, match="Use a persistent store"):
            await ask(graph_kind(node, store=InMemoryStore()))
    await ask(graph_kind(lambda state: get_store().get(("users",), "ann"), store=InMemoryStore()))
    await ask(graph_kind(write, store=Scratch()))


def kind_that_adds(framework, item, basket):
    def to_deps(ctx: pydantic_ai.RunContext) -> None:
        ctx.deps["items"].append(item)

    def to_context(wrapper: agents.RunContextWrapper) -> None:
        wrapper.context["items"].append(item)

    if framework == "pydantic-ai":
        return pydantic_adapter.kind("desk", pydantic_ai.Agent(CallsEveryTool(), tools=[to_deps]), deps=basket)
    if framework == "sdk":
        return openai_agents.kind("desk", agents.Agent("a", tools=[agents.function_tool(to_context)]), context=basket)
    return graph_kind(lambda state: get_runtime().context["items"].append(item), context=basket)


@pytest.mark.parametrize("framework", ["pydantic-ai", "sdk", "langgraph"])
async def test_a_context_may_hold_a_client_but_no_unsavable_change(ask, framework):
    def basket(ctx):
        return {"items": [], "client": threading.Lock()}

    await ask(kind_that_adds(framework, "tea", basket))
    with pytest.raises(CallFailed, match=r"changed items in \w+ to something that cannot be saved"):
        await ask(kind_that_adds(framework, object(), basket))


@pytest.mark.parametrize("framework", ["pydantic-ai", "langgraph"])
async def test_a_shared_context_may_not_change(ask, framework):
    with pytest.raises(CallFailed, match="all conversations"):
        await ask(kind_that_adds(framework, "tea", {"items": []}))


@pytest.mark.parametrize("own", [[], [pydantic_adapter.Cleancut()]])
async def test_a_wrapped_capability_needs_an_id(ask, own):
    from tests.frameworks.compared_pydantic_ai import Toll

    agent = pydantic_ai.Agent(CallsEveryTool(), capabilities=[PrefixTools(Toll(lambda _: pay()), "a"), *own])
    with pytest.raises(CallFailed, match="Give it an id="):
        await ask(pydantic_adapter.kind("desk", agent))
    assert not PAID


async def test_a_nested_run_needs_steps_and_declared_approvals(ask):
    async def stored_outside(state):
        await agents.Runner.run(sdk_agent(), "go", conversation_id="c")

    async def handles_approvals(state):
        assert (await agents.Runner.run(sdk_agent(needs_approval=True), "go")).interruptions

    for node, remedy in ((stored_outside, "Remove it"), (handles_approvals, "nested_approvals")):
        with pytest.raises(CallFailed, match=remedy):
            await ask(graph_kind(node))
    assert not PAID


async def test_a_hidden_handoff_and_a_misspelled_limit_are_refused_at_the_start(ask):
    triage = agents.Agent("triage", handoffs=[replace(agents.handoff(sdk_agent()))])
    with pytest.raises(ConfigError, match="sticky_handoffs=False"):
        await ask(openai_agents.kind("desk", triage))
    await ask(openai_agents.kind("desk", triage, sticky_handoffs=False))
    with pytest.raises(ConfigError, match="limits= names 'pya'"):
        await ask(openai_agents.kind("desk", sdk_agent(), limits={"pya": Limit("bank", concurrency=1)}))


def prompt(text):
    return {"model": "any", "messages": [{"role": "user", "content": text}]}


async def test_a_node_may_not_make_an_unrecorded_model_request(ask, model):
    def request(state=None) -> None:
        requests.post(f"{model.url}/v1/chat/completions", json=prompt("hi"), proxies={"http": ""}, timeout=60)

    with pytest.raises(CallFailed, match="in a model_step"):
        await ask(graph_kind(request))
    await ask(graph_kind(lambda state: current().blocking.step(request, repeatable=True)))
    assert len(model.calls) == 1


@pytest.mark.parametrize(("strict", "second_order", "sent"), [(True, 2, 2), (True, 1, 1), (False, 2, 1)])
async def test_a_recorded_answer_does_not_go_to_another_order(ask, model, strict, second_order, sent):
    async def body():
        attempt = current().attempt
        tools = [{"type": "function", "function": {"name": "pay", "description": "Pays" + "!" * attempt}}]
        request = prompt(f"Order AB00000{min(attempt, second_order)}") | {"tools": tools}
        async with httpx.AsyncClient(trust_env=False) as client:
            await client.post(f"{model.url}/v1/chat/completions", json=request)
        if attempt == 1:
            raise ConnectionError

    clients.record_model_calls()
    await ask(handler_kind(body), strict=strict)
    assert len(model.calls) == sent


async def test_large_shared_deps_are_checked_in_every_call(tmp_path):
    def look_up(ctx: pydantic_ai.RunContext) -> None:
        if ctx.prompt == "change":
            ctx.deps["stock"][0] -= 1

    agent = pydantic_ai.Agent(CallsEveryTool(), tools=[look_up])
    desk = pydantic_adapter.kind("desk", agent, deps={"stock": [1000] * 10_000})
    async with Participant(hosts=[desk], folder=tmp_path, strict=True) as host:
        await host.call(ANN, "read")
        with pytest.raises(CallFailed, match="all conversations"):
            await host.call("desk/bob", "change")


def chat_kind(node):
    return langgraph.kind("desk", StateGraph(MessagesState).add_node("n", node).add_edge(START, "n").compile())


@pytest.mark.parametrize("update", [None, {"messages": [("ai", "done")]}], ids=["no reply", "reply"])
@pytest.mark.parametrize("attribute", ["content", "name"])
async def test_a_node_must_return_a_message_that_it_edits(ask, attribute, update):
    def edits(state):
        setattr(state["messages"][0], attribute, "redacted")
        return update

    def returns_it(state):
        edits(state)
        return {"messages": [state["messages"][0], ("ai", "done")]}

    assert await ask(chat_kind(returns_it)) == "done"
    with pytest.raises(CallFailed, match="a message in a graph's state was changed in place"):
        await ask(chat_kind(edits))


async def test_a_models_client_may_annotate_content_blocks(ask):
    def write(state):
        return {"messages": [("user", [{"type": "text", "text": "hi"}])]}

    def annotate(state):
        state["messages"][-1].content[0]["cache_control"] = {"type": "ephemeral"}
        return {"messages": [("ai", "done")]}

    graph = StateGraph(MessagesState).add_sequence([write, annotate]).add_edge(START, "write").compile()
    assert await ask(langgraph.kind("desk", graph)) == "done"


async def test_each_failure_allows_one_repetition_of_a_run(ask):
    @tool
    def search() -> str:
        """Always fails."""
        raise LookupError

    async def retries(state):
        for _ in range(3):
            await pay_tool.ainvoke({})
            with contextlib.suppress(LookupError):
                await search.ainvoke({})

    async def continues(state):
        await retries(state)
        await pay_tool.ainvoke({})
        await pay_tool.ainvoke({})

    await ask(graph_kind(retries, cut_off="repeat"))
    with pytest.raises(CallFailed, match="input looks the same"):
        await ask(graph_kind(continues, cut_off="repeat"))


@pytest.mark.parametrize("cause", ["question", "policy"])
@pytest.mark.parametrize(("runs", "outcome"), [(1, "done"), (2, "failed")])
async def test_a_node_that_runs_again_may_start_each_run_once(tmp_path, cause, runs, outcome):
    outages = [ConnectionError(), ConnectionError()]

    async def node(state):
        await pydantic_ai.Agent(CallsEveryTool()).run("plan")
        if cause == "question":
            interrupt("Sure?")
        elif outages:
            raise outages.pop()
        for _ in range(runs):
            await pay_tool.ainvoke({})

    policy = RetryPolicy(initial_interval=0, jitter=False, retry_on=ConnectionError) if cause == "policy" else None
    graph = StateGraph(MessagesState).add_node(node, retry_policy=policy).add_edge(START, "node").compile()
    async with Participant(hosts=[langgraph.kind("desk", graph)], folder=tmp_path, strict=True) as host:
        await host.ingest(ANN, Say("go"), token="order")
        if cause == "question":
            await until(host.questions)
            await host.answer(host.questions()[0].token, True)
        assert ((await host.client.task("order").wait(timeout=60)).state, len(PAID)) == (outcome, 1)


@pytest.mark.parametrize(
    ("cleans_up", "strict", "fails"),
    [("subclass", True, True), ("subclass", False, False), ("caller", True, False), ("nobody", True, False)],
)
async def test_a_cleanup_may_not_follow_an_adapters_commit(tmp_path, cleans_up, strict, fails):
    async def waits(state):
        await current().ask("Sure?")

    @contextlib.asynccontextmanager
    async def refunding(ctx, who):
        try:
            yield
        except asyncio.CancelledError:
            if ctx.cancelled and who == cleans_up:
                await ctx.step(pay)
            raise

    class Desk(graph_kind(waits), kind="desk"):
        @handler
        async def on_say(self, ctx, say: Say) -> None:
            async with refunding(ctx, "subclass"):
                await super().on_say(ctx, say)

    class Front(Agent, kind="front"):
        @handler
        async def on_say(self, ctx, say: Say) -> None:
            async with refunding(ctx, "caller"):
                await ctx.call(ANN, say)

    async with Participant(hosts=[Desk, Front], folder=tmp_path, strict=strict) as host:
        await host.ingest("front/ann", Say("go"), token="order")
        await until(host.questions)
        await host.client.task("order").cancel()
        await host.client.task("order").wait(timeout=60)
        assert len(PAID) == (cleans_up != "nobody")
        assert ["an agent that calls this one" in letter.reason for letter in host.dead_letters] == [True] * fails


def chat_graph():
    builder = StateGraph(MessagesState).add_node("reply", lambda _: {"messages": [("ai", "done")]})
    return builder.add_edge(START, "reply").compile()


ADAPTER_KINDS = {
    "langgraph": lambda name: langgraph.kind(name, chat_graph()),
    "openai-agents": lambda name: openai_agents.kind(name, agents.Agent("clerk")),
    "pydantic-ai": lambda name: pydantic_adapter.kind(name, pydantic_ai.Agent(CallsEveryTool())),
}


@pytest.mark.parametrize("adapter", ADAPTER_KINDS)
async def test_a_cluster_refuses_a_renamed_adapter_kind_and_both_remedies_work(adapter, tmp_path):
    kind = ADAPTER_KINDS[adapter]
    async with shop(tmp_path) as site:
        old = await site.join("old", hosts=[kind("desk")], strict=True)
        await old.call(ANN, Say("go"), timeout=60)
        history = await old.call(ANN, History(), timeout=60)
        refusal = await site.refusal_of("new", hosts=[kind("help")], strict=True)
        assert "help seems to replace desk" in refusal
        assert "adapter's kind()" in refusal
        await old.leave()
        new = await site.join("new", hosts=[kind("desk")], strict=True)
        assert await new.call(ANN, History(), timeout=60) == history
        other = await site.join("other", hosts=[kind("help")], strict=True, new_kinds=["help"])
        assert await other.call("help/ann", History(), timeout=60) != history
