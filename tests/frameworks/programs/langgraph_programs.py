"""Graphs as people write them, and programs that run them in the rig."""

import operator
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, TypedDict

from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Send, interrupt

from cleancut import Agent, Context, History, Participant, Say, handler, record_model_calls, value
from cleancut.langgraph import GetState, Run, Saver, Threads, kind  # noqa: F401 - for the tests
from tests.frameworks.rig import act, act_blocking, auto_answering


def model():
    return ChatOpenAI(model="m", max_retries=0)


def warm_up():
    _ = model().root_async_client.chat.completions, create_agent(model(), [buy])


@tool
async def buy(what: str) -> str:
    """Buy something."""
    return await act(f"buy {what}")


@tool
def pay(what: str) -> str:
    """Pay, if a person agrees."""
    return act_blocking(f"pay {what}") if interrupt(f"pay {what}?") else "not paid"


class Shopping(MessagesState):
    notes: Annotated[list, operator.add]


class Sums(TypedDict, total=False):
    add: int
    total: int


@dataclass
class Note:
    text: str


class Books(Agent, kind="books"):
    notes = value(list[str], default=[])

    @handler
    def on_note(self, ctx: Context, note: Note) -> int:
        self.notes.append(note.text)
        return len(self.notes)


def chain(*nodes, state=MessagesState, **settings):
    return StateGraph(state).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile(**settings)


def shopper():
    llm = model()

    async def research(topic: dict):
        if topic["name"] == "prices":  # neither a model nor a tool
            return {"notes": [await act("read prices")]}
        return {"notes": ["".join([item.text async for item in llm.astream(f"read {topic['name']}")])]}

    def summarize(state: Shopping):
        return {
            "notes": [
                llm.invoke([("system", str(uuid.uuid4())), ("user", prompt)]).text for prompt in ("draft", "check")
            ]
        }

    def approve(state: Shopping):
        return {"notes": [f"approved: {interrupt('May I buy?')}"]}

    builder = StateGraph(Shopping).add_node(research).add_sequence([summarize, approve])
    builder.add_node("buyer", create_agent(llm, [buy, pay])).add_edge("research", "summarize").add_edge(
        "approve", "buyer"
    )
    return builder.add_conditional_edges(
        START, lambda _: [Send("research", {"name": n}) for n in ("news", "prices")]
    ).compile()


async def shop(folder, text, durability):
    hosts = [kind("shop", shopper(), cut_off="repeat")]
    async with Participant(hosts=hosts, folder=folder, durability=durability) as host, auto_answering(host):
        output = await host.call("shop/ann", Run({"messages": [text]}), token="1", timeout=None)
        return output["notes"], await host.call("shop/ann", History())


async def desk(folder, text, prompt, tools, cut_off):
    graph = create_agent(model(), [globals()[tool_name] for tool_name in tools], system_prompt=prompt)
    async with Participant(hosts=[kind("desk", graph, cut_off=cut_off)], folder=folder) as host:
        return await host.call("desk/ann", Say(text), token="1", timeout=None)


async def functional(folder):
    @task
    def fetch(what):
        return act_blocking(what)

    @entrypoint()
    def flow(names):
        got = [future.result() for future in [fetch(name) for name in names]]
        return [*got, interrupt("go on?"), fetch("last").result()]

    async with Participant(hosts=[kind("flow", flow)], folder=folder) as host, auto_answering(host):
        return await host.call("flow/1", Run(["a", "b"]), token="1", timeout=None)


async def by_hand(folder, text):
    record_model_calls()
    llm = model()

    async def node(state):
        for prompt in ("one", "two"):
            await llm.root_async_client.chat.completions.create(
                model="m", messages=[{"role": "user", "content": prompt}]
            )
        return {"messages": [await llm.bind_tools([buy]).ainvoke(state["messages"])]}

    graph = StateGraph(MessagesState).add_sequence([node, ToolNode([buy])]).add_edge(START, "node").compile()
    async with Participant(hosts=[kind("desk", graph, cut_off="repeat")], folder=folder) as host:
        return await host.call("desk/ann", text, token="1", timeout=None)


def cost(folder):
    from tests.frameworks.langgraph_cost import measure

    return measure(Path(folder).parent)
