"""Keeps turns from using up the threads that the participant needs for its disk and for looking up names.

``asyncio.to_thread`` uses the loop's default pool, which has as few as five threads. If one handler's tools hung in all
of them, no other agent could take a step, and no log could be cut short.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import IN_STEP, INNER
from participant.runtime.base.asyncio_internals import default_executor
from participant.runtime.base.pool_internals import is_asyncio_default
from participant.state.fields import TURN_CONTEXT

if TYPE_CHECKING:
    from collections.abc import Callable


def split_default_pool(loop: asyncio.AbstractEventLoop) -> None:
    """Leave asyncio's pool to the turns, and give all other code a second one. A pool of the program's own stays."""
    if not isinstance(loop, asyncio.BaseEventLoop):
        return
    pool = default_executor(loop) or ThreadPoolExecutor(thread_name_prefix="asyncio")
    if is_asyncio_default(pool):
        loop.set_default_executor(_Split(pool))


def pool_of_turns(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    """The pool in which ``asyncio.to_thread`` runs the functions of turns; None: there is none, or it is not known."""
    pool = default_executor(loop)
    return pool.of_turns if isinstance(pool, _Split) else pool


class _Split(ThreadPoolExecutor):
    def __init__(self, of_turns: ThreadPoolExecutor) -> None:
        super().__init__(thread_name_prefix="asyncio-outside-turns")
        self.of_turns = of_turns

    def submit(self, fn: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:  # noqa: ANN401 - the function's own
        inner = INNER.get()
        if isinstance(inner, InnerContext) and inner.pool is not None and LANE.get() is not NO_LANE:
            return inner.pool.submit(fn, *args, **more)
        if TURN_CONTEXT.get() is not None and (LANE.get() is not NO_LANE or (IN_STEP.get() and INNER.get() is None)):
            return self.of_turns.submit(fn, *args, **more)
        return super().submit(fn, *args, **more)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        self.of_turns.shutdown(wait, cancel_futures=cancel_futures)
        super().shutdown(wait, cancel_futures=cancel_futures)
