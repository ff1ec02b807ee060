"""Tells whether an earlier release has begun a turn without a script. Such a turn is *adopted*. No I/O.

Releases up to 0.8.0 had levels of checks, and only the highest wrote a script. The records of a turn do not name its
level. So an adopted turn is compared as the lowest level would have done.

Rules:
    * The first replay decides. Each later page and record of the turn repeats that decision.
    * A turn without any record is not adopted, since nothing shows that it has begun.
    * An agent's commit passes the adoption on to the next turn of its message, until the code changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.before_commit import from_entry, standing_in
from participant.agents.replay.history import ReplayHistory, Standing
from participant.effects.entries import Kind
from protocol.calls import CALL, decode_note

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.replay.earlier import EarlierRuns
    from protocol.epochs.journal import FinishedStep

_OLD_RECORDS: Final = b"cleancut adopted records"


def standing_of(earlier: EarlierRuns, journal: Iterable[FinishedStep], inherited: Standing) -> Standing:
    """Decide the standing of a turn.

    Args:
        earlier: What its earlier runs have recorded, outside of steps.
        journal: Its journal.
        inherited: The result of `inherited_standing`.
    """
    if Standing.ADOPTED in earlier.standings:
        return Standing.ADOPTED
    if Standing.OWN in earlier.standings or earlier.has_script:
        return Standing.OWN
    # The lowest level wrote no page for a handler's first calls to other agents.
    is_old = bool(earlier.standings) or any(map(_is_work, journal))
    return Standing.ADOPTED if is_old else inherited


def _is_work(entry: FinishedStep) -> bool:
    """Whether this release would have written a page or a record with this entry."""
    if entry.kind == CALL:
        return not decode_note(entry.result).read
    return entry.kind == Kind.STEP


def note_old_records(history: ReplayHistory) -> None:
    """At its first replay, note that the earlier release itself has recorded calls in a turn."""
    history.record_read(_OLD_RECORDS, b"")


def has_old_records(history: ReplayHistory) -> bool:
    """False for a turn that has only inherited its adoption. Its records are those of this release."""
    return _OLD_RECORDS in history.reads


def is_of_earlier_release(history: ReplayHistory) -> bool:
    """Whether an earlier release has begun the turn, at any level. `history` is that of the handler's own run."""
    return history.standing is not Standing.OWN or _OLD_RECORDS in history.reads


def inherited_standing(before_commit: FinishedStep | None, code_version: int) -> Standing:
    """Return the standing of a turn without records, given the entry that it has from its message's last commit."""
    standing = standing_in(before_commit)
    is_edited = standing is Standing.ADOPTED and from_entry(before_commit).code_version != code_version
    return Standing.OWN if standing is Standing.OWN or is_edited else Standing.ADOPTED
