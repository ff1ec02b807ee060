"""The counter benchmark in LangGraph, with a thread per key. Each superstep is saved to SQLite before the next."""

import sqlite3
from typing import TypedDict

from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import END, START, StateGraph

from .orders import serve_blocking


class State(TypedDict, total=False):
    """The steps that are left, and the count."""

    steps: int
    count: int


def work(state: State) -> State:
    """Run one step. The last one also increments the count."""
    return {"steps": state["steps"] - 1, "count": state.get("count", 0) + (state["steps"] <= 1)}


def call(key: str, steps: int, _token: str) -> int:
    """Run the graph once. LangGraph has no idempotency keys."""
    return int(graph.invoke({"steps": steps}, {"configurable": {"thread_id": key}}, durability="sync")["count"])


if __name__ == "__main__":
    builder = StateGraph(State).add_node(work).add_edge(START, "work")
    builder.add_conditional_edges("work", lambda state: "work" if state["steps"] > 0 else END)
    graph = builder.compile(SqliteSaver(sqlite3.connect("graph.sqlite", check_same_thread=False)))
    serve_blocking(call)
