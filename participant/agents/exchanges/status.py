"""Keeps the status text of an open turn in its journal. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.epochs.journal import STATUS, FinishedStep, Position

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost

STATUS_POSITION: Final[Position] = (STATUS, "", 0, b"")


def status_entry(turn_id: bytes, text: str, count: int, wall_ns: int) -> FinishedStep:
    """Build the entry for a run's `count`-th status."""
    return FinishedStep(
        turn_id, STATUS, "", 0, "done", b"", "", b"", text, b"", wall_ns, wall_ns, identity=count.to_bytes(8)
    )


def count_of(entry: FinishedStep) -> int:
    """How many statuses its run had set, including this one."""
    return int.from_bytes(entry.identity)


def status_in(journal: Iterable[FinishedStep]) -> str:
    """The status in a dead letter's journal, or an empty string."""
    return next((entry.shown for entry in journal if entry.kind == STATUS), "")


def status_of(host: AgentHost, turn_id: bytes) -> str:
    """The status of an open turn, or an empty string."""
    entry = host.journals.get(turn_id, {}).get(STATUS_POSITION)
    return "" if entry is None else entry.shown
