"""Counts recent elections. Each one holds up epochs and input for a moment, and leaves no other trace once a leader is there."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

WORTH_TELLING: Final = 3
"""Elections in ten minutes."""
TOO_MANY_IN_A_MINUTE: Final = 5
"""Starting a cluster, and then each of three coordinators again, takes four at most."""
TOO_MANY_IN_TEN_MINUTES: Final = 10
_MINUTE_MS: Final = 60_000


def elections(events: Iterable[Mapping[str, Any]], now_ms: int) -> dict[str, Any]:
    """How often a coordinator has begun to lead, by the events that this one still has."""
    ages = [now_ms - event["at_ms"] for event in events if event["kind"] == "leader-elected"]
    last, ten = (sum(abs(age) < minutes * _MINUTE_MS for age in ages) for minutes in (1, 10))
    words = f"{ten} in the last ten minutes, {last} of them in the last minute"
    return {
        "summary": words if ten >= WORTH_TELLING else "",  # in words; empty if they are few
        "last_minute": last,  # elections in the last minute
        "last_ten_minutes": ten,  # and in the last ten
        # whether they are a problem
        "frequent": last >= TOO_MANY_IN_A_MINUTE or (last > 0 and ten >= TOO_MANY_IN_TEN_MINUTES),
    }
