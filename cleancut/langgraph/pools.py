"""Follows a node into the threads that it starts. A node is repeated after a crash, so a tool there must be a step, too.

Only work that ends before its node can take steps. That holds for LangChain's pools, and for a pool in a ``with`` block.
"""

# ruff: noqa: ANN401, SLF001 - the work of any pool, and the frame of whoever submits it

from __future__ import annotations

import dataclasses
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final

from langchain_core.runnables.config import ContextThreadPoolExecutor

from cleancut.adapters.turns import setting
from cleancut.langgraph.running import RUNNING, running
from participant import current
from participant.agents.replay.lanes import LANE
from participant.agents.steps.rules import INNER
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once

_GRAPHS: Final[list[None]] = []
"""One entry for each graph that runs in a turn now. Threads can share a list without a lock."""


@contextmanager
def watching_threads() -> Iterator[None]:
    """Goes around the run of a graph."""
    _GRAPHS.append(None)
    try:
        yield
    finally:
        _GRAPHS.pop()


def warn_of_a_stray_thread() -> None:
    """A model, a tool or a graph is called, and is no step. Nothing tells who has given this thread its work."""
    if _GRAPHS and TURN_CONTEXT.get() is None and threading.current_thread() is not threading.main_thread():
        warn_once(
            "a thread calls a model or a tool of LangChain outside of a turn, so that is no step. If a node has started "
            "this work, a crash in that node repeats the call. Use batch(), asyncio.to_thread, or `with "
            "ThreadPoolExecutor()` in a node that is a plain function"
        )


def _give_threads_lanes(pool: Any) -> None:
    """The threads of ``batch()`` and of parallel runnables come to their steps in any order. They are numbered like tasks."""
    submit, each = pool.submit, pool.map

    def in_lane(self: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
        # LangGraph's own work brings its context along, and its nodes name their lanes.
        if isinstance(getattr(function, "__self__", None), Context) or (run := running()) is None:
            return submit(self, function, *arguments, **keywords)
        waits = sys._getframe(1).f_globals.get("__name__", "").startswith(("langchain", "concurrent."))
        there = dataclasses.replace(run, stalled=run.stalled or (waits and run.is_on_the_loop()))
        with setting(RUNNING, there), nullcontext() if run.stored else setting(LANE, current().current_lane().task()):
            return submit(self, function, *arguments, **keywords)

    def each_in_lane(*arguments: Any, **keywords: Any) -> Any:
        return (ThreadPoolExecutor.map if running() else each)(*arguments, **keywords)

    pool.submit, pool.map = in_lane, each_in_lane


def _submit_in_turn(submit: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Alone, such a thread has none of the node's context variables. So it gets only those of Cleancut."""
    run, step = RUNNING.get(None), INNER.get()
    # If the event loop waits for the pool, no step can end.
    if run is None or run.stored or run.stalled or run.is_on_the_loop() or step is None or step.closed:
        return submit(function, *arguments, **keywords)
    ours = {variable: value for variable, value in copy_context().items() if variable.name.startswith("cleancut ")}
    lane = step.current_lane().task()
    ours[LANE] = lane.named(
        lane.name
    )  # without LangGraph's variables, the nodes of two such graphs have the same names

    def work() -> Any:
        with ExitStack() as stack:
            for variable, value in ours.items():
                stack.enter_context(setting(variable, value))
            return function(*arguments, **keywords)

    return submit(work)


def follow_pools() -> None:
    """Wrap the pools of LangChain and of the standard library."""
    _give_threads_lanes(ContextThreadPoolExecutor)
    enter = ThreadPoolExecutor.__enter__

    def entered(pool: Any) -> Any:
        if RUNNING.get(None) is not None and not isinstance(pool, ContextThreadPoolExecutor):
            pool.submit = partial(_submit_in_turn, pool.submit)
        return enter(pool)

    ThreadPoolExecutor.__enter__ = entered  # type: ignore[method-assign]
