"""Decides whether the turn that reached an entry of the effect ledger is still part of the present state. No I/O.

Each entry lists the positions that have owned it, with the epoch and the session in which they did. A position's turn
is *undone* in two cases:
    * The cluster has rolled back to an epoch from before that turn.
    * The turn is *lost*: its participant crashed and recovered from its turn log, which the turn had not reached.

`participant.effects.undone` gives the entries of such turns to the turns that run afterwards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Container

    from participant.effects.entries import Entry, Place
    from protocol.restore.ancestry import Ancestry


class RecoveryHistory(NamedTuple):
    """The rollbacks and log recovery that led to the present state. It decides which turns were undone."""

    ancestry: Ancestry
    participant: str = ""
    """The participant that recovered from its turn log, if any."""
    session: int = 0
    """The session that started with that recovery."""
    base: int = 0
    """Epoch from which the log was replayed."""
    logged: Container[tuple[int, bytes]] = ()
    """The session and id of each logged turn after `base` that took steps. Session 0 stands for the session that
    wrote `base`: the record that names it precedes `base`, and is not replayed."""
    first_session: int = 0
    """The session that started the log. Earlier ones shut down gracefully, and lost nothing."""

    def owner_of(self, entry: Entry) -> Place | None:
        """The position that now owns an entry, or None if it is undone. The ledger must know of the rollback."""
        if entry.after < 0 and not entry.places:
            # Older releases did not record the claim's epoch. An entry that a rollback has reopened was undone.
            return None if entry.closed_after < 0 < entry.closed_in else entry.assignments[0]
        return next((place for place in reversed(entry.assignments) if self._survives(place)), None)

    def agent_of(self, entry: Entry) -> str:
        """The present name of the agent that had it last."""
        last = entry.assignments[-1]
        return self.ancestry.current_name(last.agent, last.incarnation) if self.ancestry.named else last.agent

    def _survives(self, place: Place) -> bool:
        return (
            bool(place.participant)
            and not self.ancestry.undone(place.incarnation, place.after)
            and not self._is_lost(place)
        )

    def _is_lost(self, place: Place) -> bool:
        """Whether an earlier session of this participant reached the position in a turn that was never logged."""
        return (
            (place.participant, place.incarnation) == (self.participant, self.ancestry.incarnation)
            and self.first_session <= place.session < self.session
            and place.after >= self.base
            and (place.session, place.message_id) not in self.logged
            and (0, place.message_id) not in self.logged
        )

    def lost(self, entry: Entry) -> tuple[Place, ...]:
        """The entry's positions with the last marked as lost, or () if its turn was not lost.

        The mark must be stored in the ledger, because the turn log is truncated after each epoch.
        """
        *others, last = entry.assignments
        return (*others, msgspec.structs.replace(last, participant="")) if self._is_lost(last) else ()

    def just_lost(self, entry: Entry) -> bool:
        """Whether the entry's turn was lost in a crash in this incarnation, so all that led to it is redelivered."""
        last = entry.assignments[-1]
        return last.incarnation == self.ancestry.incarnation and (not last.participant or self._is_lost(last))
