"""Records the results of tools that are still running when a chat's reply is stopped.

A cancellation ends the framework's run at once, while a tool that must not be repeated runs to its end. The stopped
turn waits for it before it closes its transcript. Otherwise the model would never learn that a booking was made.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from cleancut.adapters.results import ToolResult
from cleancut.adapters.turns import Work

if TYPE_CHECKING:
    from cleancut.adapters.transcript import Call
    from participant import Context

WAIT_SECONDS: Final = 300
"""A tool that hangs must not block its conversation for ever."""
ReadResult: TypeAlias = Callable[[Any], ToolResult | None]
"""Interprets the value of a tool's step. None: the tool has not finished, as after an interrupt."""
ToolRun: TypeAlias = "tuple[Call, ReadResult, Future[object]]"

TOOL_RUNS: Final[ContextVar[list[ToolRun] | None]] = ContextVar("cleancut tool runs", default=None)
"""The tools that this run of a turn has started. None unless the message comes from a chat endpoint."""
OPEN_CALL: Final[ContextVar[tuple[Call, ReadResult] | None]] = ContextVar("cleancut open call", default=None)


@contextmanager
def tracked(*, runs_to_end: bool) -> Iterator[Future[object]]:
    """Wrap a tool's function, in any thread. The block gives the function's value to the future."""
    returned: Future[object] = Future()
    runs = TOOL_RUNS.get()
    call = OPEN_CALL.get()
    if runs_to_end and runs is not None and call is not None:
        runs.append((*call, returned))
    token = OPEN_CALL.set(None)  # the value of a nested step is not this call's result
    try:
        yield returned
        OPEN_CALL.reset(token)
        if call is not None:
            call[0].has_returned = True
    finally:
        returned.cancel()


async def collect(ctx: Context, runs: list[ToolRun]) -> None:
    """Wait for the running tools, and give their calls the results."""
    running = [returned for _, _, returned in runs if not returned.done()]

    async def wait() -> None:
        await asyncio.wait([*map(asyncio.wrap_future, running)], timeout=WAIT_SECONDS)

    if running:
        # As a step, the wait is visible to operators, and a drain lets it finish.
        await ctx.step(Work(wait).awaiting, name="wait for running tools", repeatable=True, timeout=None)
    for call, read, returned in runs:
        if call.result is None and returned.done() and not returned.cancelled():
            call.shown = read(returned.result())
            if call.shown is not None:
                call.result = call.shown.text
