"""Tells a replay when the SDK's task for a tool call only waits for a step.

The runner calls each tool in a second task, and awaits that through ``asyncio.shield``. To a replay, such a wait looks
like I/O. So after an edit of a sub-agent's prompt, it would wait for its timeout before matching each request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from participant.agents.replay.lanes import OPEN_CALLS_BELOW

_WAITING: Final[ContextVar[tuple[asyncio.Task[Any], ...]]] = ContextVar("cleancut tasks of tool calls", default=())
"""The runner's task for each tool call that encloses the running code."""


def note_tool_task() -> None:
    """Call this in the runner's task for a tool call, before it starts the tool."""
    task = asyncio.current_task()
    if task is not None and task not in _WAITING.get():
        _WAITING.set((*_WAITING.get(), task))


@contextmanager
def awaiting_step() -> Iterator[None]:
    """Wrap the wait for a step."""
    tasks = _WAITING.get()
    _count(tasks, 1)
    try:
        yield
    finally:
        _count(tasks, -1)


def _count(tasks: tuple[asyncio.Task[Any], ...], change: int) -> None:
    for task in tasks:
        setattr(task, OPEN_CALLS_BELOW, getattr(task, OPEN_CALLS_BELOW, 0) + change)
