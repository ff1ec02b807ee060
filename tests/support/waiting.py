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
    """Poll until the condition returns a true value, and return that. The condition may be a coroutine function.

    Raises:
        AssertionError: On timeout. The message has `what`, or else the source location of the condition.
    """
    started_at = time.monotonic()
    try:
        async with asyncio.timeout(seconds):
            while True:
                result = condition()
                # In this process most things happen within milliseconds. A request to another one costs CPU on both
                # sides.
                pause = min(PAUSE_MAX, 0.001 + (time.monotonic() - started_at) / 100)
                if inspect.iscoroutine(result):
                    result = await result
                    pause = PAUSE_MAX
                if result:
                    return result
                await asyncio.sleep(pause)
    except TimeoutError:
        raise _timeout_error(condition, what, seconds) from None


def block_until(condition: Callable[[], Any], what: str = "", seconds: float = 60.0) -> Any:
    """`until` for a test without an event loop. Its conditions often start a command, so its timeout is longer."""
    deadline = time.monotonic() + seconds
    while True:
        polled_at = time.monotonic()
        if result := condition():
            return result
        if time.monotonic() > deadline:
            raise _timeout_error(condition, what, seconds)
        # A slow condition is polled less often.
        time.sleep(min(0.2, max(PAUSE_MAX, time.monotonic() - polled_at)))


def _timeout_error(condition: Callable[[], Any], what: str, seconds: float) -> AssertionError:
    code = getattr(condition, "__code__", None)
    location = f"the condition at {code.co_filename}:{code.co_firstlineno}" if code else repr(condition)
    return AssertionError(f"not within {seconds:g} s: {what or location}")


async def open_question(team, agent):
    async with asyncio.timeout(30):
        while not (questions := await team.questions(agent)):  # noqa: ASYNC110 - it polls as a web page would
            await asyncio.sleep(0.02)
    return questions[0]


async def keys_compacted(upkeep) -> None:
    """Wait until a `KeyUpkeep` has finished its background work."""
    if upkeep._task is not None:
        await asyncio.wait({upkeep._task})
