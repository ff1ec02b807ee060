"""Reads undone steps from the archive when a turn needs them. The restore of an old epoch may undo more than memory holds."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING

from participant.effects.entries import next_token

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from participant.effects.entries import Entry
    from participant.effects.undone import History, UndoneEffects, Wanted
    from participant.runtime.ledgers.view import LedgerView


class UndoneReader:
    """Serves one agent, within one turn of the event loop.

    Args:
        view: The ledger as it is now.
        history: Of this incarnation.
        agent: Its id.
        given: Tokens that have a new place, of which the ledger does not know yet.
    """

    def __init__(self, view: LedgerView, history: History, agent: str, given: Container[str]) -> None:
        assert view.archive is not None, "there is more to read"
        self._view = view
        self._archive = view.archive
        self._history = history
        self._agent = agent
        self._given = given

    def read_ended(self, undone: UndoneEffects) -> None:
        """Add what turns have left that are over by now."""
        for message in list(undone.unread):
            undone.add_left_by(message, list(self._ours(self._archive.loose_at(message))))

    def read_turn(self, undone: UndoneEffects, message: bytes) -> None:
        """Add what earlier runs of a turn have left."""
        if not undone.has_turn(message):
            undone.add_turn(message, list(self._ours(self._archive.loose_at(message))))

    def read_for(self, undone: UndoneEffects, wanted: Wanted) -> None:
        """Add all that `UndoneEffects.find` may choose for this call."""
        self.read_turn(undone, wanted.message_id)
        undone.add(self._ours(self._archive.loose_at(wanted.place)))
        token = wanted.place
        while (entry := self._view.get(token)) is not None:
            undone.add(self._ours([entry]))
            token = next_token(token)
        if not undone.may_match(wanted):
            return
        renames = (name for each in self._history.ancestry.named for pair in each.renames for name in pair)
        for name in dict.fromkeys((self._agent, *renames)):
            with closing(self._archive.open_like(name, wanted)) as alike:
                undone.add(islice((each for each in self._ours(alike) if undone.may_give(each, wanted)), 1))

    def _ours(self, archived: Iterable[Entry]) -> Iterator[Entry]:
        for row in archived:
            entry = self._view.recent.get(row.token, row)
            if entry.loose and entry.token not in self._given and self._history.agent_of(entry) == self._agent:
                yield entry
