"""Gives turns their own thread pool, so that they cannot starve the participant's disk I/O and DNS lookups.

``asyncio.to_thread`` uses the loop's default pool, which can have as few as five threads. If one handler's tools hung
in all of them, no other agent could run a step, and no log could be truncated.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import IN_STEP, INNER
from participant.runtime.base.asyncio_internals import default_executor
from participant.runtime.base.pool_internals import is_asyncio_default
from participant.state.fields import TURN_CONTEXT


def split_default_pool(loop: asyncio.AbstractEventLoop) -> None:
    """Route the turns' work to a separate pool, unless the application has set its own default executor."""
    if not isinstance(loop, asyncio.BaseEventLoop):
        return
    pool = default_executor(loop) or ThreadPoolExecutor(thread_name_prefix="asyncio")
    if is_asyncio_default(pool):
        loop.set_default_executor(_RoutingPool(pool))


def restore_default_pool(loop: asyncio.AbstractEventLoop) -> None:
    """Undo `split_default_pool`. Does not wait for the turns' threads, which may hang."""
    pool = default_executor(loop)
    if isinstance(pool, _RoutingPool):
        loop.set_default_executor(pool.original)
        pool.turn_pool.shutdown(wait=False)


def pool_of_turns(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    """Return Cleancut's own pool for the threads of turns. None if the application has set a default executor."""
    pool = default_executor(loop)
    return pool.turn_pool if isinstance(pool, _RoutingPool) else None


class _RoutingPool(ThreadPoolExecutor):
    """Routes work by its caller, and has no threads itself. asyncio requires this base class."""

    def __init__(self, original: ThreadPoolExecutor) -> None:
        super().__init__()
        self.original = original
        self.turn_pool = ThreadPoolExecutor(thread_name_prefix="asyncio-turns")

    def submit(self, fn: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:  # noqa: ANN401 - the function's own
        inner = INNER.get()
        if isinstance(inner, InnerContext) and inner.pool is not None and LANE.get() is not NO_LANE:
            return inner.pool.submit(fn, *args, **more)
        # Handler code has a lane, and a step's function sets `IN_STEP`. Anything else is not user code of a turn.
        if TURN_CONTEXT.get() is not None and (LANE.get() is not NO_LANE or (IN_STEP.get() and INNER.get() is None)):
            return self.turn_pool.submit(fn, *args, **more)
        return self.original.submit(fn, *args, **more)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        self.turn_pool.shutdown(wait, cancel_futures=cancel_futures)
        self.original.shutdown(wait, cancel_futures=cancel_futures)
