"""How long participants would take to come back from their logs of turns, as their heartbeats say."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.control.restarts import Restart

LISTED_MAX: Final = 100


def restarts(reported: Mapping[str, Restart | None]) -> list[dict[str, Any]]:
    """The slowest participants, the slowest first."""
    rows = [restart(name, each) for name, each in reported.items() if each is not None]
    rows.sort(key=lambda row: (-row["estimate_ms"], row["participant"]))
    return rows[:LISTED_MAX]


def restart(participant: str, reported: Restart) -> dict[str, Any]:
    """What a participant would do if it died now."""
    return {
        "participant": participant,  # its id
        "estimate_ms": reported.ms,  # to load its state and read its logs
        "replay_bytes": reported.replay_bytes,  # of its log of turns
        "own_checkpoint": False,  # always false
        "trouble": "",  # always empty
    }
