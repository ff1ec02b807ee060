"""What may go on while a run waits for the next sights of its trail (P11). Pure.

A lane need not pause as it did before: a rate limit may make it wait in one run alone. Such a pause has to end, or the run
gets no further. But a pause that has lost a race is not in the trail either, and must not win this time. Nor must a step
begin that a pause had kept out. So only the lanes that are *behind* go on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.history import LIMIT, PAUSE

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping

    from participant.agents.replay.history import Made
    from protocol.epochs.journal import Position


def lanes_behind(missing: Collection[Position], left: Mapping[Position, Made]) -> set[str]:
    """The lanes that the run waits for, as far as that is known.

    Args:
        missing: The next sights that have not come. If there are none, the run has made too few calls.
        left: The calls of earlier runs to which this one has not come, in their order.
    """
    wanted = missing or ([next(iter(left))] if left else [])
    return {
        left[of].traits.lane if of in left else of[1] for of in wanted if of in left or of[0] in {PAUSE, LIMIT, "sleep"}
    }


def pauses_in_the_way(
    timers: Iterable[Position], behind: Collection[str], ahead: Container[Position], *, only_own: bool
) -> list[Position]:
    """Those of the handler's timers that may end. `ahead` is what the trail still has sights of."""
    pauses = [of for of in timers if of[0] == PAUSE]
    # Such a pause may have the number of a later one, so it does not matter whether the trail has that.
    if (own := [of for of in pauses if of[1] in behind]) or only_own:
        return own
    new = [of for of in pauses if of not in ahead]
    starters = {lane[:index] for lane in behind for index, sign in enumerate(lane) if sign in "./ "}
    # A lane may also wait for any other, as through a queue.
    return [of for of in new if of[1] in starters] or new
