"""Decides which ``asyncio.sleep`` calls may finish while a replay waits for its next recorded events. No I/O.

A *lane* is the handler or one of its tasks, and a *pause* is an ``asyncio.sleep`` in a lane. A replay may pause where
the original run did not, for example because of a rate limit. That pause must end, or the replay is stuck. But a pause
that lost a race is not in the replay history either, and must not win this time, or start a step that it had prevented.
So only the lanes that are *behind*, which the replay is waiting for, may continue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.history import LIMIT, PAUSE
from participant.agents.replay.timeouts import enclosing_lanes

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping

    from participant.agents.replay.history import RecordedCall
    from protocol.epochs.journal import Position


def lanes_behind(missing: Collection[Position], left: Mapping[Position, RecordedCall]) -> set[str]:
    """The lanes that the run waits for, as far as that is known.

    Args:
        missing: The next recorded events that have not occurred. If empty, the replay has made too few calls.
        left: The recorded calls that the replay has not reached, in order.
    """
    wanted = missing or ([next(iter(left))] if left else [])
    lanes = set()
    for position in wanted:
        if position in left:
            lanes.add(left[position].traits.lane)
        elif position[0] in {PAUSE, LIMIT, "sleep"}:
            lanes.add(position[1])  # a timer's position starts with its kind and its lane
    return lanes


def blocking_pauses(
    timers: Iterable[Position], behind: Collection[str], ahead: Container[Position], *, only_own: bool
) -> list[Position]:
    """The handler's timers that may fire. `ahead` has the positions of the events still to be replayed."""
    pauses = [timer for timer in timers if timer[0] == PAUSE]
    # An extra pause may have taken the number of a later, recorded one, so `ahead` is not consulted here.
    own = [pause for pause in pauses if pause[1] in behind]
    if own or only_own:
        return own
    unrecorded = [pause for pause in pauses if pause not in ahead]
    ancestors = {outer for lane in behind for outer in enclosing_lanes(lane)}
    # Prefer the lanes that start the missing ones. But a lane may wait for any other, for example through a queue.
    return [pause for pause in unrecorded if pause[1] in ancestors] or unrecorded
