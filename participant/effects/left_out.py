"""Finds the steps and questions that no turn will reach again, because a restore skipped their input. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.effects.entries import Entry, Kind
from protocol.restore.leaving_out import token_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.effects.recovery_history import RecoveryHistory


def orphaned_questions(entries: Iterable[Entry], history: RecoveryHistory) -> Iterator[str]:
    """Yield the ids of the orphaned questions."""
    is_left_out = left_out_by(history)
    for entry in entries:
        if entry.kind is Kind.QUESTION and history.owner_of(entry) is None and is_left_out(entry):
            yield entry.token


def left_out_by(history: RecoveryHistory) -> Callable[[Entry], bool]:
    """Return a test of whether a restore has skipped the input of an undone entry.

    If a restore skips all later input, only the participant that accepted an input knows whether it is affected. So
    every undone entry from before that restore counts. It may even be older than the restored epoch, if that was cut
    before the input was redelivered.
    """
    rules = history.ancestry.left_out
    named = {name for rule in rules for name in rule.named}
    before = max((rule.incarnation for rule in rules if not rule.named), default=0)
    return lambda entry: entry.assignments[-1].incarnation < before or token_digest(entry.origin) in named
