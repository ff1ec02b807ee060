"""Streams as listeners see them: the names and ids of their events. `participant.agents.streaming` has the rules."""

from __future__ import annotations

import re
from typing import Final

ITEM: Final = "item"
RESTARTED: Final = "restarted"
MISSED: Final = "missed"

NOWHERE: Final = "0-0"
"""The place of a listener that has no item."""
EVENT_ID: Final = re.compile(r"([0-9a-z.]{1,80})-([0-9]{1,18})")


def event_id(edition: str, number: int) -> str:
    """What a listener gives back to say where it is."""
    return f"{edition}-{number}"


def place_of(last_id: str) -> tuple[str, int]:
    """Edition and number of an event; "" is the beginning.

    Raises:
        ValueError: It is no id of an event.
    """
    found = EVENT_ID.fullmatch(last_id or NOWHERE)
    if found is None:
        raise ValueError(f"{last_id[:60]!a} is no id of an event in a stream")
    return found[1], int(found[2])
