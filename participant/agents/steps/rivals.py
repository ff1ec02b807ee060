"""Notices that a replay has given a record to the wrong call: row 5 of `participant.agents.steps.verdicts`. No I/O.

Suppose that a turn has paid the plumber from an open file, and that a deploy sorts the suppliers. The baker's call
looks the same, and takes the record. The plumber's call follows, and would pay again. But it shares a *clue* with the
record that the taker lacks, the file's name. So it is a *rival*.

Clues never prove that two calls are the same. They only show that one fits a record better than another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.agents.steps.identity import Identity
from protocol.epochs.journal import Position

if TYPE_CHECKING:
    from collections.abc import Hashable


class _Guess(msgspec.Struct, frozen=True):
    position: Position
    recorded: Identity
    taker: Identity
    objects: tuple[object, ...]
    """The taker's objects that cannot be compared. Holding them keeps their ids from being reused."""


def shared_clues(recorded: Identity | None, call: Identity | None) -> set[bytes]:
    """Return the clues that a call has in common with a record."""
    if recorded is None or call is None:
        return set()
    return set(recorded.clues).intersection(call.clues)


def _look(identity: Identity) -> tuple[bytes, bytes]:
    """What can be compared of a call, without its fresh values."""
    return identity.stable_digest, b"" if identity.data is None else identity.data.stable_digest


def _may_be_reordered(recorded: Identity, call: Identity) -> bool:
    """Whether the code or the data that decide the order of the calls have changed."""
    if recorded.caller_situation:
        return recorded.caller_situation != call.caller_situation
    # Version 0.6.0 recorded only the wider digest, and version 0.5.0 neither.
    return bool(recorded.situation) and recorded.situation != call.situation


class Rivals:
    """The records that one run has given away without proof. Only calls with the same `name` compete."""

    def __init__(self) -> None:
        self._by_missing_clue: dict[Hashable, _Guess] = {}
        self._by_look: dict[Hashable, _Guess] = {}
        self._forgotten: set[Position] = set()

    def note(
        self, name: Hashable, position: Position, recorded: Identity, taker: Identity, objects: tuple[object, ...] = ()
    ) -> None:
        """Register that a call has taken a record."""
        guess = _Guess(position, recorded, taker, objects)
        self._forgotten.discard(position)
        for clue in set(recorded.clues).difference(taker.clues):
            self._by_missing_clue[name, clue] = guess
        if taker.has_unknowns and _may_be_reordered(recorded, taker):
            self._by_look[name, _look(taker)] = guess

    def forget(self, position: Position) -> None:
        """Register that the taker has not received this record's result after all."""
        self._forgotten.add(position)

    def better_fit(
        self, name: Hashable, call: Identity, own: Identity | None = None, objects: tuple[object, ...] = ()
    ) -> tuple[Position, set[bytes]] | None:
        """Return a record that this call fits better than its taker, and the clues that the taker lacks.

        `own` is the finished record that the call would take otherwise.
        """
        for clue in call.clues if self._by_missing_clue else ():
            guess = self._by_missing_clue.get((name, clue))
            if guess is None or self._is_irrelevant(guess, call, objects):
                continue
            ours = shared_clues(guess.recorded, call)
            theirs = shared_clues(guess.recorded, guess.taker)
            if ours > theirs and ours > shared_clues(own, call):
                return guess.position, ours - theirs
        return None

    def is_tied(self, name: Hashable, call: Identity, objects: tuple[object, ...]) -> bool:
        """Whether this call cannot be told from a taker, although a change may have reordered the two."""
        guess = self._by_look.get((name, _look(call)))
        if guess is None or self._is_irrelevant(guess, call, objects):
            return False
        taker_fits_better = shared_clues(guess.recorded, guess.taker) > shared_clues(guess.recorded, call)
        return not taker_fits_better

    def _is_irrelevant(self, guess: _Guess, call: Identity, objects: tuple[object, ...]) -> bool:
        if guess.position in self._forgotten:
            return True
        # The program makes one call twice, with the very same objects. Their order then makes no difference.
        looks_alike = _look(call) == _look(guess.taker)
        return looks_alike and [*map(id, objects)] == [*map(id, guess.objects)]
