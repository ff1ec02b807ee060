"""Reads the clocks that a handler can read without its context, so that their readings can be recognized."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from participant.agents.steps.heuristics.fresh import Now

if TYPE_CHECKING:
    from participant.agents.context import Context


def read_now() -> Now:
    """Read this process's real clocks. The simulator replaces this function."""
    wall = time.time()
    return Now(wall, time.monotonic(), time.localtime(wall).tm_gmtoff)


def now_of(context: Context) -> Now:
    """Return the clocks, and for how long the handler has been running."""
    now = read_now()
    turn = context.host.turn
    caller = context.host.caller
    if turn is None or caller is None:
        return now
    began = turn.began if turn.handler_began is None else turn.handler_began
    return Now(now.wall, now.monotonic, now.utc_offset, max(0, caller.instant() - began) / 1e9)
