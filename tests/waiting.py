"""Waiting for a condition that has no event of its own, such as the state of another process."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

PATIENCE = 40.0
"""Seconds to wait for something that takes two seconds on an idle machine."""
PAUSE_MAX = 0.02


async def until(condition: Callable[[], Any], what: str = "", seconds: float = PATIENCE) -> Any:
    """Ask until the answer is true, and return it. The condition may be a coroutine function.

    Raises:
        AssertionError: The time is over. The message has `what`, or else the place of the condition.
    """
    begun = time.monotonic()
    try:
        async with asyncio.timeout(seconds):
            while True:
                found = condition()
                # In this process most things happen within milliseconds. A request to another one costs CPU on both
                # sides.
                pause = min(PAUSE_MAX, 0.001 + (time.monotonic() - begun) / 100)
                if inspect.iscoroutine(found):
                    found, pause = await found, PAUSE_MAX
                if found:
                    return found
                await asyncio.sleep(pause)
    except TimeoutError:
        raise _too_late(condition, what, seconds) from None


def block_until(condition: Callable[[], Any], what: str = "", seconds: float = 60.0) -> Any:
    """`until` for a test without an event loop. Its conditions often start a command, so it has more patience."""
    end = time.monotonic() + seconds
    while True:
        asked = time.monotonic()
        if found := condition():
            return found
        if time.monotonic() > end:
            raise _too_late(condition, what, seconds)
        # A costly question is asked less often.
        time.sleep(min(0.2, max(PAUSE_MAX, time.monotonic() - asked)))


def _too_late(condition: Callable[[], Any], what: str, seconds: float) -> AssertionError:
    code = getattr(condition, "__code__", None)
    place = f"the condition at {code.co_filename}:{code.co_firstlineno}" if code else repr(condition)
    return AssertionError(f"not within {seconds:g} s: {what or place}")
