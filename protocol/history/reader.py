"""Finds the turns of an agent or a task (all turns caused by one input), including records not yet in the store.

A record may be both in a log and in the store, and is shown once. Nothing is rewritten for a rollback: a record has its
incarnation and the last epoch cut before it, and these are compared with the epochs that later incarnations began from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.history.names import TOMBSTONES, TURNS, ListedSegment, segments_in
from protocol.history.records import FORGOTTEN, NOTES, Lineage, Links, Turn
from protocol.history.segments import Edges, Segment, hash_of
from protocol.history.totals import Tally, stored_tally, tally_of
from protocol.ports import ObjectStore, map_parallel

TASK_TURNS_MAX: Final = 2_000
"""The largest page of a task's turns."""
_TaskBlock = tuple[Segment, int, dict[str, Tally | None]]
"""A block, and the stored tally of each task that has records in it."""
_READ_BATCH: Final = 32
"""Number of segments or blocks read in parallel before checking whether there are enough results."""
_ATTEMPTS: Final = 5

Listing = Callable[[ObjectStore, str], Iterable[tuple[str, int]]]
"""`protocol.storage.listing.list_sizes`."""


def hidden_by(tombstones: Iterable[Turn], line: Lineage) -> dict[str, tuple[int, int, int]]:
    """Forgotten agent -> the `Turn.order` up to which its records are gone."""
    effective = sorted((record.order, record.message.target) for record in tombstones if not line.undone(record))
    return {agent: order for order, agent in effective}


def is_hidden(turn: Turn, hidden: dict[str, tuple[int, int, int]]) -> bool:
    """Whether the agent of this turn was forgotten after it."""
    return turn.message.target in hidden and turn.order <= hidden[turn.message.target]


class HistoryReader:
    """Runs one history query. Methods block and raise `StoreError`.

    Args:
        store: The store to read.
        listing: Lists the store's keys and sizes.
        links: The rollback ancestry from the ledger.
        unstored: Records from participants. Fetch them before reading the store, or a record that is flushed in between
            is missed in both places.
    """

    def __init__(self, store: ObjectStore, listing: Listing, links: Links, unstored: Sequence[Turn] = ()) -> None:
        self._store = store
        self._listing = listing
        self._links = [links]
        self._unstored = [turn for turn in unstored if turn.outcome != FORGOTTEN]
        self._tombstones = [turn for turn in unstored if turn.outcome == FORGOTTEN]
        self.line = Lineage(self._links)
        """The incarnation lineage, covering all rollbacks since the returned turns."""
        self.first_note: list[Turn] = []
        """Of the notes that searches have passed, the one whose turn began first."""
        self.damaged: dict[str, str] = {}
        """Key -> error, for corrupt segments whose turns may be missing from the result."""

    def of_agent(self, agent: str, *, before: int, limit: int) -> tuple[list[Turn], bool]:
        """An agent's newest turns below a number (0: any), the oldest first, and whether there are older ones."""
        before = before or 1 << 63
        turns = self._retried(
            lambda: self._find(agent, lambda turn: turn.message.target == agent, range(before), limit + 1, newest=True)
        )
        return turns[:limit][::-1], len(turns) > limit

    def of_task(self, origin: str, *, after: int = 0, limit: int = TASK_TURNS_MAX) -> tuple[list[Turn], bool]:
        """Return a task's turns with a number above `after`, oldest first, and whether there are more."""
        numbers = range(after + 1, 1 << 63)
        turns = self._retried(
            lambda: self._find(origin, lambda turn: turn.message.origin == origin, numbers, limit + 1, newest=False)
        )
        if len(turns) <= limit:
            return turns, False
        # Two participants may use the same number. The next page would skip the rest of such a tie.
        page = [turn for turn in turns if turn.number < turns[limit].number]
        return (page, True) if page else self.of_task(origin, after=after, limit=2 * limit)

    def matching(self, origin: str, wanted: Callable[[Turn], bool], limit: int) -> list[Turn]:
        """Return the newest of a task's records that satisfy a condition, oldest first."""

        def matches(turn: Turn) -> bool:
            return turn.message.origin == origin and wanted(turn)

        turns = self._retried(lambda: self._find(origin, matches, range(1 << 63), limit, newest=True))
        return sorted(turns, key=lambda turn: turn.order)

    def tallies(self, origin: str) -> list[Tally]:
        """Return tallies that cover all records of a task. Only blocks without a usable stored one are decoded."""
        return self.tallies_of([origin])[origin]

    def tallies_of(self, origins: Sequence[str]) -> dict[str, list[Tally]]:
        """Like `tallies`, for several tasks. No block is decoded twice."""
        by_task: dict[str, list[Tally]] = {origin: [] for origin in origins}
        for origin, tally in self._retried(lambda: self._tallies(origins)):
            by_task[origin].append(tally)
        return by_task

    def _tallies(self, origins: Sequence[str]) -> list[tuple[str, Tally]]:
        listed, tombstone_segments = self._list()
        tombstones = [*self._tombstones, *self._read_parallel(self._all_of, tombstone_segments)]
        segments = self._read_parallel(lambda entry: [self._open(entry)], listed)
        self.line = Lineage(self._links)
        hidden = hidden_by(tombstones, self.line)
        by_hash: dict[int, list[str]] = {}
        for origin in origins:
            by_hash.setdefault(hash_of(origin), []).append(origin)

        def tally(turns: Iterable[Turn], wanted: Iterable[str]) -> list[tuple[str, Tally]]:
            by_task: dict[str, list[Turn]] = {origin: [] for origin in wanted}
            for turn in turns:
                if turn.message.origin in by_task and not is_hidden(turn, hidden):
                    by_task[turn.message.origin].append(turn)
            return [(origin, tally_of(records)) for origin, records in by_task.items()]

        def locate(segment: Segment) -> list[_TaskBlock]:
            by_block: dict[int, list[str]] = {}
            for hashed, block in segment.locate(by_hash):
                by_block.setdefault(block, []).extend(by_hash[hashed])
            # A stored tally may include the turns of an agent that has been forgotten since.
            stale = segment.blocks_with(map(hash_of, hidden)) if by_block else set()
            located = []
            for block, tasks in sorted(by_block.items()):
                summary = None if block in stale else segment.summary(block)
                stored = b"" if summary is None else summary.tallies
                located.append((segment, block, {origin: stored_tally(stored, origin) for origin in tasks}))
            return located

        def decode(located: _TaskBlock) -> list[tuple[str, Tally]]:
            segment, block, tallies = located
            return tally(segment.turns(block), [origin for origin, stored in tallies.items() if stored is None])

        blocks = self._read_parallel(locate, segments)
        known = [(origin, stored) for _, _, tallies in blocks for origin, stored in tallies.items() if stored]
        decoded = self._read_parallel(decode, [located for located in blocks if None in located[2].values()])
        return [*known, *decoded, *tally(self._unstored, origins)]

    def edges(self) -> Edges:
        """Count messages by sender kind and receiver kind, over all segments."""
        counts = self._retried(lambda: self._read_parallel(lambda listed: [self._open(listed).edges], self._list()[0]))
        return sum(counts, Edges())

    def _retried[T](self, read: Callable[[], T]) -> T:
        """Retry when compaction deletes a segment during the read. The next listing contains its replacement."""
        for _ in range(_ATTEMPTS - 1):
            try:
                return read()
            except ObjectMissing:
                continue
        return read()

    def _list(self) -> tuple[list[ListedSegment], list[ListedSegment]]:
        sizes = list(self._listing(self._store, HISTORY_PREFIX))
        return segments_in(sizes, TURNS), segments_in(sizes, TOMBSTONES)

    def _open(self, listed: ListedSegment) -> Segment:
        segment = Segment(self._store, listed)
        self._links.append(segment.links)
        return segment

    def _all_of(self, listed: ListedSegment) -> list[Turn]:
        segment = self._open(listed)
        return [turn for block in range(len(segment.spans)) for turn in segment.turns(block)]

    def _guarded[Item, T](self, read: Callable[[Item], list[T]], item: Item) -> list[T]:
        try:
            return read(item)
        except ObjectCorrupt as error:
            self.damaged[error.key] = error.reason
            return []

    def _read_parallel[Item, T](self, read: Callable[[Item], list[T]], items: Iterable[Item]) -> list[T]:
        return [
            result for results in map_parallel(self._store, partial(self._guarded, read), items) for result in results
        ]

    def _find(
        self, name: str, wanted: Callable[[Turn], bool], numbers: range, most: int, *, newest: bool
    ) -> list[Turn]:
        """Return up to `most` matching turns, starting from the newest or the oldest."""
        sign = -1 if newest else 1

        def nearest(first: int, last: int) -> int:
            return -last if newest else first

        def blocks_of(listed: ListedSegment) -> list[tuple[int, Segment, int]]:
            segment = self._open(listed)
            spans = [(block, *segment.spans[block]) for block in sorted(segment.blocks_with((hash_of(name),)))]
            return [
                (nearest(first, last), segment, block)
                for block, first, last in spans
                if first < numbers.stop and last >= numbers.start
            ]

        listed, tombstone_segments = self._list()
        tombstones = [*self._tombstones, *self._read_parallel(self._all_of, tombstone_segments)]
        # Those above `numbers` are opened, too: they know which rollbacks came later.
        listed.sort(key=lambda segment: nearest(segment.first, segment.last))
        blocks: list[tuple[int, Segment, int]] = []
        # A record may be there twice: after a crash, the turn log gives it again.
        matches: dict[tuple[int, str], Turn] = {}
        turns = self._unstored
        while True:
            self.line = Lineage(self._links)
            hidden = hidden_by(tombstones, self.line)
            for turn in turns:
                if not wanted(turn) or turn.number not in numbers or is_hidden(turn, hidden):
                    continue
                if turn.outcome in NOTES:
                    self.first_note = [min([*self.first_note, turn], key=lambda note: note.began)]
                else:
                    matches[sign * turn.number, turn.message.target] = turn
            best = sorted(matches)[:most]
            turns = []
            cutoff = best[-1][0] if len(best) == most else 1 << 63
            blocks = sorted((block for block in blocks if block[0] <= cutoff), key=lambda block: block[0])
            next_segment = nearest(listed[0].first, listed[0].last) if listed else 1 << 64
            if blocks and blocks[0][0] <= next_segment:
                turns = self._read_parallel(
                    lambda block: list(filter(wanted, block[1].turns(block[2]))), blocks[:_READ_BATCH]
                )
                del blocks[:_READ_BATCH]
            elif next_segment <= cutoff:
                blocks += self._read_parallel(blocks_of, listed[:_READ_BATCH])
                del listed[:_READ_BATCH]
            else:
                return [matches[key] for key in best]
