"""Gives the sets that asyncio makes for a turn the same order in each run.

A set of tasks or coroutines is ordered by their addresses, which differ from run to run. That would decide which task
``done.pop()`` gives after `asyncio.wait`, and in which order `asyncio.as_completed` starts its coroutines.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any
from zlib import crc32

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


class LaneTask(asyncio.Task[Any]):
    """A task whose hash is made of its turn's message and its lane."""

    # The hash is asked for often, and a method in Python would take three times as long as a built-in one in a slot.
    __slots__ = ("__hash__",)


def lane_task(message: bytes, lane: str) -> LaneTask:
    """A task that is still to be initialised. It needs its hash for that."""
    task = LaneTask.__new__(LaneTask)
    task.__hash__ = crc32(lane.encode() + message).__index__  # type: ignore[method-assign]
    return task


class _InOrder(set[Any]):
    """What `asyncio.as_completed` makes of its argument. It only iterates over it."""

    def __init__(self, items: list[Any]) -> None:
        super().__init__(items)
        self._items = dict.fromkeys(items)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)


def keep_order_of_coroutines(in_turn: Callable[[], object]) -> None:
    """Have `asyncio.as_completed` start a turn's coroutines in the order in which it gets them.

    A wrapper would miss programs that have imported the function by its name. So its module gets a ``set`` of its own.
    """

    def make(items: Iterable[Any] = ()) -> set[Any]:
        if not in_turn():
            return set(items)
        listed = list(items)
        return _InOrder(listed) if any(map(asyncio.iscoroutine, listed)) else set(listed)

    vars(asyncio.tasks).setdefault("set", make)
