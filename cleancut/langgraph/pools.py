"""Propagates the turn into threads that a node starts. A crash reruns the node, so their tool calls must be steps.

Only work that finishes before its node can run steps. That holds for LangChain's pools, and for a pool in a ``with``
block. Each work item gets its own *lane*, which identifies it on replay regardless of thread scheduling.
"""

# ruff: noqa: ANN401, SLF001 - the work of any pool, and the frame of whoever submits it

from __future__ import annotations

import dataclasses
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final

from langchain_core.runnables.config import ContextThreadPoolExecutor

from cleancut.adapters.patches import patch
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
    """Wrap a graph's run, to enable `warn_of_a_stray_thread`."""
    _GRAPHS.append(None)
    try:
        yield
    finally:
        _GRAPHS.pop()


def warn_of_a_stray_thread() -> None:
    """Warn of an unrecorded call in a thread while a graph runs. The thread may or may not belong to a node."""
    if _GRAPHS and TURN_CONTEXT.get() is None and threading.current_thread() is not threading.main_thread():
        warn_once(
            "a thread calls a model or a tool of LangChain outside of a turn, so it is not recorded. If a node "
            "started this work, a crash in that node repeats the call. Use batch(), asyncio.to_thread, or `with "
            "ThreadPoolExecutor()` in a node that is a plain function"
        )


def _submitter_waits() -> bool:
    """Whether the work comes from ``batch()`` or ``map()``, which block, and not from ``run_in_executor``."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    caller = next((name for name in modules if not name.startswith(("cleancut.", "participant."))), "")
    return caller.startswith(("langchain", "concurrent."))


def _submit_in_lane(submit: Any, pool: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Assign lanes in submission order, since the threads of ``batch()`` and parallel runnables run in any order."""
    # LangGraph's own work brings its context along, and its nodes name their lanes.
    if isinstance(getattr(function, "__self__", None), Context) or (run := running()) is None:
        return submit(pool, function, *arguments, **keywords)
    stalled = run.stalled or (run.is_on_the_loop() and _submitter_waits())
    with (
        setting(RUNNING, dataclasses.replace(run, stalled=stalled)),
        nullcontext() if run.stored else setting(LANE, current().current_lane().task()),
    ):
        return submit(pool, function, *arguments, **keywords)


def _map_in_lanes(original: Any, *arguments: Any, **keywords: Any) -> Any:
    return (ThreadPoolExecutor.map if running() else original)(*arguments, **keywords)


def _submit_in_turn(submit: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Submit work with only Cleancut's context variables. Without Cleancut, the thread would inherit none."""
    run = RUNNING.get(None)
    step = INNER.get()
    # If the event loop waits for the pool, no step can end.
    if run is None or run.stored or run.stalled or run.is_on_the_loop() or step is None or step.closed:
        return submit(function, *arguments, **keywords)
    ours = {variable: value for variable, value in copy_context().items() if variable.name.startswith("cleancut ")}
    lane = step.current_lane().task()
    # Without LangGraph's variables, the nodes of two such graphs have equal names, so the lane must separate them.
    ours[LANE] = lane.named(lane.name)

    def work() -> Any:
        with ExitStack() as stack:
            for variable, value in ours.items():
                stack.enter_context(setting(variable, value))
            return function(*arguments, **keywords)

    return submit(work)


def _enter(original: Any, pool: Any) -> Any:
    if RUNNING.get(None) is not None and not isinstance(pool, ContextThreadPoolExecutor):
        pool.submit = partial(_submit_in_turn, pool.submit)
    return original(pool)


def follow_pools() -> None:
    """Wrap the pools of LangChain and of the standard library."""
    patch(ContextThreadPoolExecutor, "submit", _submit_in_lane)
    patch(ContextThreadPoolExecutor, "map", _map_in_lanes)
    patch(ThreadPoolExecutor, "__enter__", _enter)
