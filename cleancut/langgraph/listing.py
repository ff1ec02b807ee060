"""Lists the nodes and tools of a graph for ``cleancut check``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from langchain_core.runnables import RunnableBinding, RunnableParallel, RunnableSequence, RunnableWithFallbacks
from langchain_core.runnables.retry import RunnableRetry
from langchain_core.tools import BaseTool
from langgraph.constants import START
from langgraph.prebuilt import ToolNode

from cleancut.adapters.listing import describe_tool, listing
from cleancut.langgraph.harmless import function_of, rule_of
from participant.agents.interruptions import Interruption, Interruptions

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cleancut.adapters import ToolRules


def list_graph(graph: object, rules: ToolRules) -> Interruptions:
    """List the nodes of a graph and its subgraphs, each followed by its tools."""
    return listing(list(_items(graph, rules, "")), rules)


def _items(graph: object, rules: ToolRules, prefix: str) -> Iterator[Interruption]:
    # A remote graph has no nodes in this process.
    for name, node in getattr(graph, "nodes", {}).items():
        if name == START:
            continue
        yield Interruption("node", prefix + name, "repeat", "except its finished model requests, tools and steps")
        for tool in _tools(node.bound):
            yield describe_tool(tool.name, function_of(tool), rule_of(tool, rules), rules)
        for subgraph in node.subgraphs:
            yield from _items(subgraph, rules, f"{prefix}{name}/")


def _tools(*runnables: object) -> Iterator[BaseTool]:
    for runnable in runnables:
        if isinstance(runnable, BaseTool):
            yield runnable
        elif isinstance(runnable, ToolNode):
            yield from runnable.tools_by_name.values()
        elif isinstance(runnable, RunnableBinding | RunnableRetry):
            yield from _tools(runnable.bound)
        elif isinstance(runnable, RunnableWithFallbacks):
            yield from _tools(*runnable.runnables)
        elif isinstance(runnable, RunnableSequence):
            yield from _tools(*runnable.steps)
        elif isinstance(runnable, RunnableParallel):
            yield from _tools(*runnable.steps__.values())
