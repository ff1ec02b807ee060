"""Finds the open questions to which no turn may come again, because a restore has left their input out. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.effects.entries import Kind
from protocol.restore.leaving_out import short

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.effects.entries import Entry
    from participant.effects.undone import Descent


def orphaned_questions(entries: Iterable[Entry], history: Descent) -> Iterator[str]:
    """Their tokens.

    Where all later input is left out, only its taker knows which that is. So each undone question from before the restore
    counts. It may even be older than the epoch, if that was cut before the input had entered again.
    """
    rules = history.ancestry.left_out
    named = {name for rule in rules for name in rule.named}
    before = max((rule.incarnation for rule in rules if not rule.named), default=0)
    for entry in entries:
        undone = entry.kind is Kind.QUESTION and history.place(entry) is None
        if undone and (entry.had_by[-1].incarnation < before or short(entry.origin) in named):
            yield entry.token
