"""Computes how long to pause agents that send faster than their receivers work. No I/O.

A receiver's *load* is the bytes that wait for it. Above `PACING_BYTES`, the rate at which a flow may send to it halves
with each further eighth of that amount. So the load levels off where the allowed rate equals the receiver's own.

Channels are never blocked, because snapshot markers must pass. The sender's next turns start later instead. Every
pause is finite, so cycles of agents cannot deadlock. The sender's own load is subtracted, so the most loaded agent of a
cycle is not paused at all. Source: Tassiulas & Ephremides 1992, backpressure routing.
"""

from __future__ import annotations

from typing import Final

from protocol.limits import PACING_BYTES, PACING_PAUSE_NS_MAX

_FULL_RATE_NS: Final = 500_000_000
"""At the threshold, a flow may send `PACING_BYTES` in this time."""
_HALVINGS: Final = 8
_HALVINGS_MAX: Final = 40


def pause_ns(size: int, receiver_load: int, sender_load: int) -> int:
    """Return the pause that a message of this size costs its sender."""
    excess = receiver_load - max(PACING_BYTES, sender_load)
    if excess <= 0:
        return 0
    halvings = min(_HALVINGS * excess / PACING_BYTES, _HALVINGS_MAX)
    return int(_FULL_RATE_NS * size / PACING_BYTES * 2**halvings)


def paused_until(before: int, pause: int, now: int) -> int:
    """Add a pause to those that a flow already has, which last until `before`."""
    return min(max(before, now) + pause, now + PACING_PAUSE_NS_MAX)
