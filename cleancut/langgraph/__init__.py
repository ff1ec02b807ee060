"""The LangGraph adapter. `kind` turns a compiled graph into an agent class, and `Saver` is a plain checkpointer."""

from cleancut.langgraph.framework import LANGGRAPH as _LANGGRAPH

with _LANGGRAPH.importing():
    from cleancut.langgraph.agent import GetState, GraphAgent, Run, kind
    from cleancut.langgraph.saver import Saver
    from cleancut.langgraph.steps.hooks import install as _install
    from cleancut.langgraph.threads import Threads

    _install()

__all__ = ["GetState", "GraphAgent", "Run", "Saver", "Threads", "kind"]
