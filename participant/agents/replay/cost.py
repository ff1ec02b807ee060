"""Decides how long a workflow's wait must be to justify the replay that follows a suspension. No I/O.

A replay costs CPU for each call so far. If every wait caused one, a loop that polls would be quadratic.
"""

from __future__ import annotations

from typing import Final

_FREE_CALLS: Final = 50
"""Replaying these costs about as much as waking any agent."""
_WAIT_NS_PER_CALL: Final = 10_000_000_000
"""A call replays in under a millisecond, so replays take less than a ten-thousandth of a workflow's time."""


def break_even_ns(calls: int) -> int:
    """The shortest wait for which a workflow with this many calls should leave memory."""
    return max(0, calls - _FREE_CALLS) * _WAIT_NS_PER_CALL
