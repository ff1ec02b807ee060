"""LangGraph: `kind` makes a compiled graph a kind of agents, and `Saver` is only a checkpointer."""

from cleancut.adapters import tried_with

with tried_with("langgraph", "1.3.6", extra="langgraph"):
    from cleancut.langgraph.agent import GetState, GraphAgent, Run, kind
    from cleancut.langgraph.saver import Saver
    from cleancut.langgraph.steps import install as _install
    from cleancut.langgraph.threads import Threads

    _install()

__all__ = ["GetState", "GraphAgent", "Run", "Saver", "Threads", "kind"]
