"""Graphs whose turn waits for an approval after a ticket has been opened, and ``cleancut check`` of their folder."""

from click.testing import CliRunner
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import cleancut.langgraph
from cleancut import Participant, current, once
from coordinator.cli.commands.development.check import check
from tests.frameworks.programs.edited_programs import confirmed_refund, graph_of, refund, ticket
from tests.support.waiting import until

TEXT = "DO ticket(a) | refund(a)"
HOSTS = []
NODE_CALLS = []


def with_node(node, **options):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node").compile(**options)


def desk(shape, subject):
    async def interrupting(_):
        NODE_CALLS.append(subject)
        await once(ticket)(subject)
        interrupt("sure?")

    async def asking(_):
        NODE_CALLS.append(subject)
        await once(ticket)(subject)
        await current().ask("sure?")

    model = ChatOpenAI(model="m")
    graphs = {
        "interrupt": lambda: with_node(interrupting),
        "breakpoint": lambda: with_node(interrupting, interrupt_before=["node"]),
        "middleware": lambda: create_agent(
            model, [ticket, refund], middleware=[HumanInTheLoopMiddleware({"refund": True})]
        ),
        "tool": lambda: create_agent(model, [ticket, confirmed_refund]),
        "subgraph": lambda: with_node(graph_of([ticket, confirmed_refund])),
        "question": lambda: with_node(asking),
    }
    return cleancut.langgraph.kind("desk", graphs[shape]())


async def until_asked(folder, shape):
    async with Participant(hosts=[desk(shape, "a")], folder=folder) as host:
        await host.ingest("desk/ann", TEXT, token="1")
        await until(host.questions)


def checked(folder, shape, subject="a", *flags):
    """Returns the failure's code, the output, and how often the program's own node was called."""
    HOSTS.append(desk(shape, subject))
    result = CliRunner().invoke(check, ["--app", f"{__name__}:HOSTS", "--dir", folder, *flags])
    return result.exception and result.exception.code, result.output, len(NODE_CALLS)
