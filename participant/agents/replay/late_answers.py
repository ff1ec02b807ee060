"""Remembers the answers that came too late to count. No I/O.

Edited code withdraws a workflow's open question if it has another text at that place. An answer to the old text may
reach the effect ledger first, where it is final. So the replay history says that this question counts as withdrawn.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import RecordedCall

if TYPE_CHECKING:
    from participant.agents.replay.history import ReplayHistory
    from participant.agents.steps.rules import Call

_LATE: Final = b"cleancut late answer\0"


def mark_late(history: ReplayHistory, question_id: str, successor: Call) -> None:
    """Keep this run and all later ones from using the answer to a question. `successor` takes its place."""
    assert successor.traits is not None, "it has been matched"
    history.calls.append(RecordedCall(successor.position, successor.intent, successor.traits))
    history.replace_read(_LATE + question_id.encode(), b"1")


def is_late(history: ReplayHistory, question_id: str) -> bool:
    """Whether a question counts as withdrawn, although it has an answer."""
    return _LATE + question_id.encode() in history.reads
