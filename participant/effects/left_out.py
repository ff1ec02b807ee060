"""Finds the open questions to which no turn may come again, because a restore has left their input out. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.effects.entries import Kind
from protocol.restore.leaving_out import short

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.effects.entries import Entry
    from participant.effects.undone import History


def orphaned_questions(entries: Iterable[Entry], history: History) -> Iterator[str]:
    """Their tokens. Where all later input is left out, only its taker knows which that is: then each later question counts."""
    rules = history.ancestry.left_out
    named = {name for rule in rules for name in rule.named}
    for entry in entries:
        if entry.kind is Kind.QUESTION and history.place(entry) is None:
            last = entry.had_by[-1]
            later = (last.after >= x.epoch and last.incarnation < x.incarnation for x in rules if not x.named)
            if short(entry.origin) in named or any(later):
                yield entry.token
