"""Keeps an agent's turn from ending before it has reached its script.

Edited code may make no request at all, and then has no run that could notice what it omits.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from participant.runtime.execution.replay.exact import is_final
from participant.runtime.execution.replay.run import run_of

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.context import Context


async def finish_script(context: Context, handler: Awaitable[object]) -> None:
    """Await a handler. If it ends its message, let its other tasks reach their lines, or hold the turn."""
    try:
        try:
            await handler
            if context.run is not None:
                run_of(context).has_returned = True
        finally:
            if context.run is not None and context.run.sagas is not None:
                await context.run.sagas.finish(sys.exception())  # the last lines may be those of its compensations
    except BaseException as error:
        if is_final(context, error):
            await before(context, "end")
        raise
    await before(context, "end")


async def before(context: Context, wanted: str) -> None:
    """Hold the turn unless it reaches all its lines. `wanted` completes the words "this code would"."""
    if _may_have_script(context) and (run := run_of(context)).exact is not None and not run.sequencer.closed:
        await run.store.wait_until_loaded()
        await run.exact.before(wanted)


def require_script(context: Context) -> None:
    """Like `before`, at the end of a handler that has not awaited anything."""
    # Each restore has its own message, so the ledger has no script for it. A wait for the ledger would run it twice.
    if context.host.restoring and context.run is None and not context.host.journals.get(context.turn_id):
        return
    if _may_have_script(context) and (run := run_of(context)).exact is not None:
        run.history_or_postpone()
        run.exact.require_all("end")


def _may_have_script(context: Context) -> bool:
    host = context.host
    if context.closed or context.is_workflow:  # a workflow checks this before it saves its outcome
        return False
    if context.run is not None or host.journals.get(context.turn_id):
        return True
    return host.steps is not None and host.steps.histories.earlier(host, context.turn_id) != []
