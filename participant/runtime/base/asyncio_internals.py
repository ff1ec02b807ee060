"""The runtime's only access to asyncio's private attributes and to coroutine frames.

Each function answers a question for which asyncio has no public API. None falls back to a default if a name is missing,
because a wrong answer would silently change replay. ``test_internals.py`` checks each against the running Python.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import gc
import inspect
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import ThreadPoolExecutor
    from types import FrameType

awaited_future: Final[Callable[[asyncio.Task[Any]], asyncio.Future[Any] | None]] = attrgetter("_fut_waiter")
"""Return the future on which a task is blocked, or None if the task is runnable or done."""

has_unretrieved_error: Final[Callable[[asyncio.Task[Any]], bool]] = attrgetter("_log_traceback")
"""Whether a task has ended with an exception that nothing has retrieved."""

running_loop_or_none: Final[Callable[[], asyncio.AbstractEventLoop | None]] = asyncio._get_running_loop
"""Like `asyncio.get_running_loop`, but without raising."""


def may_have_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether callbacks are waiting to run. Always true for third-party loops such as uvloop, which cannot tell."""
    if isinstance(loop, asyncio.BaseEventLoop):
        return bool(loop._ready)  # type: ignore[attr-defined]
    return True


def default_executor(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    """Return the loop's default executor. None if it has none yet, or is a third-party loop."""
    if isinstance(loop, asyncio.BaseEventLoop):
        return cast("ThreadPoolExecutor | None", cast("Any", loop)._default_executor)
    return None


def timeout_handle(timeout: asyncio.Timeout) -> object:
    """Return the handle of the callback that will expire a timeout, or None if it has no deadline."""
    return cast("Any", timeout)._timeout_handler


def expire_with_timer(timeout: asyncio.Timeout, when: float) -> None:
    """Replace a timeout's pending callback with one that is scheduled through ``call_at``."""
    private: Any = timeout
    private._timeout_handler.cancel()
    private._timeout_handler = asyncio.get_running_loop().call_at(when, private._on_timeout)


def coroutine_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of the coroutines and async generators in which a task is waiting, outermost first."""
    awaitable: Any = task.get_coro()
    while True:
        if type(awaitable).__name__ == "async_generator_asend":
            # No attribute leads from an ``async for`` to its generator.
            awaitable = next(filter(inspect.isasyncgen, gc.get_referents(awaitable)), None)
        elif type(awaitable).__name__ == "coroutine_wrapper":
            # The same holds for the iterator that a coroutine proxy's ``__await__`` returns.
            awaitable = next(filter(inspect.iscoroutine, gc.get_referents(awaitable)), None)
        # The attribute check is for coroutine proxies, including the runtime's own.
        if inspect.iscoroutine(awaitable) or hasattr(awaitable, "cr_frame"):
            frame = awaitable.cr_frame
            awaitable = awaitable.cr_await if frame is not None else None
        elif inspect.isasyncgen(awaitable):
            frame = awaitable.ag_frame
            awaitable = awaitable.ag_await
        else:
            return
        if frame is not None:
            yield frame
