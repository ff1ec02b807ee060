"""Finds the turns of an agent or a task, in the store and among records that have not come there yet.

A record may be both in a log and in the store, and is shown once. Nothing is rewritten for a rollback: a record has its
incarnation and the last epoch cut before it, and these are compared with the epochs that later incarnations began from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, TypeVar

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.history.names import TOMBSTONES, TURNS, Listed, segments_in
from protocol.history.records import FORGOTTEN, NOTES, Line, Links, Turn
from protocol.history.segments import Edges, Segment, hash_of
from protocol.ports import ObjectStore, side_by_side

TASK_TURNS_MAX: Final = 2_000
"""Of a larger task only the first turns are shown."""
_AT_ONCE: Final = 32
"""Segments or blocks that are read side by side, before the reader looks whether it has enough."""
_ATTEMPTS: Final = 5
_T = TypeVar("_T")
_Item = TypeVar("_Item")

Listing = Callable[[ObjectStore, str], Iterable[tuple[str, int]]]
"""`protocol.storage.listing.list_sizes`."""


def hidden_by(tombstones: Iterable[Turn], line: Line) -> dict[str, tuple[int, int, int]]:
    """Forgotten agent -> the `Turn.order` up to which its records are gone."""
    standing = sorted((each.order, each.message.target) for each in tombstones if not line.undone(each))
    return {agent: order for order, agent in standing}


def is_hidden(turn: Turn, hidden: dict[str, tuple[int, int, int]]) -> bool:
    """Whether the agent of this turn was forgotten after it."""
    return turn.message.target in hidden and turn.order <= hidden[turn.message.target]


class HistoryReader:
    """Answers one question. Its methods block, and raise `StoreError`.

    Args:
        store: Only read.
        listing: Lists it.
        links: What the ledger knows of rollbacks.
        unstored: Records from participants. They must have been fetched before, or they may be in neither place.
    """

    def __init__(self, store: ObjectStore, listing: Listing, links: Links, unstored: Sequence[Turn] = ()) -> None:
        self._store = store
        self._listing = listing
        self._links = [links]
        self._unstored = [each for each in unstored if each.outcome != FORGOTTEN]
        self._tombstones = [each for each in unstored if each.outcome == FORGOTTEN]
        self.line = Line(self._links)
        """It knows the rollbacks since the turns that were found."""
        self.damaged: dict[str, str] = {}
        """Key -> what is wrong, of the segments whose turns may be missing."""

    def of_agent(self, agent: str, *, before: int, limit: int) -> tuple[list[Turn], bool]:
        """An agent's newest turns below a number (0: any), the oldest first, and whether there are older ones."""
        before = before or 1 << 63
        found = self._retried(
            lambda: self._find(agent, lambda each: each.message.target == agent, before, limit + 1, newest=True)
        )
        return found[:limit][::-1], len(found) > limit

    def of_task(self, origin: str) -> tuple[list[Turn], bool]:
        """The turns that came of one input, the oldest first, and whether there are more."""
        found = self._retried(
            lambda: self._find(
                origin, lambda each: each.message.origin == origin, 1 << 63, TASK_TURNS_MAX + 1, newest=False
            )
        )
        return found[:TASK_TURNS_MAX], len(found) > TASK_TURNS_MAX

    def edges(self) -> Edges:
        """Who has written to whom, by kind, in all segments."""
        found = self._retried(lambda: self._each(lambda listed: [self._open(listed).edges], self._list()[0]))
        return sum(found, Edges())

    def _retried(self, read: Callable[[], _T]) -> _T:
        """A segment is deleted once it is merged into another, which the next listing has."""
        for _ in range(_ATTEMPTS - 1):
            try:
                return read()
            except ObjectMissing:
                continue
        return read()

    def _list(self) -> tuple[list[Listed], list[Listed]]:
        sizes = list(self._listing(self._store, HISTORY_PREFIX))
        return segments_in(sizes, TURNS), segments_in(sizes, TOMBSTONES)

    def _open(self, listed: Listed) -> Segment:
        segment = Segment(self._store, listed)
        self._links.append(segment.links)
        return segment

    def _all_of(self, listed: Listed) -> list[Turn]:
        segment = self._open(listed)
        return [each for block in range(len(segment.spans)) for each in segment.turns(block)]

    def _guarded(self, read: Callable[[_Item], list[_T]], item: _Item) -> list[_T]:
        try:
            return read(item)
        except ObjectCorrupt as error:
            self.damaged[error.key] = error.reason
            return []

    def _each(self, read: Callable[[_Item], list[_T]], items: Iterable[_Item]) -> list[_T]:
        return [each for found in side_by_side(self._store, partial(self._guarded, read), items) for each in found]

    def _find(self, name: str, wanted: Callable[[Turn], bool], before: int, most: int, *, newest: bool) -> list[Turn]:
        """The first so many turns from one end of the history."""
        sign = -1 if newest else 1

        def nearest(first: int, last: int) -> int:
            return -last if newest else first

        def blocks_of(listed: Listed) -> list[tuple[int, Segment, int]]:
            segment = self._open(listed)
            spans = [(block, *segment.spans[block]) for block in sorted(segment.blocks_with((hash_of(name),)))]
            return [(nearest(first, last), segment, block) for block, first, last in spans if first < before]

        listed, graves = self._list()
        tombstones = [*self._tombstones, *self._each(self._all_of, graves)]
        # Those above `before` are opened, too: they know which rollbacks came later.
        listed.sort(key=lambda each: nearest(each.first, each.last))
        blocks: list[tuple[int, Segment, int]] = []
        # A record may be there twice: after a crash, the log of turns gives it again.
        found: dict[tuple[int, str], Turn] = {}
        turns = self._unstored
        while True:
            self.line = Line(self._links)
            hidden = hidden_by(tombstones, self.line)
            for each in turns:
                if wanted(each) and each.number < before and each.outcome not in NOTES and not is_hidden(each, hidden):
                    found[sign * each.number, each.message.target] = each
            best, turns = sorted(found)[:most], []
            reach = best[-1][0] if len(best) == most else 1 << 63
            blocks = sorted((each for each in blocks if each[0] <= reach), key=lambda each: each[0])
            next_segment = nearest(listed[0].first, listed[0].last) if listed else 1 << 64
            if blocks and blocks[0][0] <= next_segment:
                turns = self._each(lambda each: list(filter(wanted, each[1].turns(each[2]))), blocks[:_AT_ONCE])
                del blocks[:_AT_ONCE]
            elif next_segment <= reach:
                blocks += self._each(blocks_of, listed[:_AT_ONCE])
                del listed[:_AT_ONCE]
            else:
                return [found[each] for each in best]
