"""Finds a page of tasks, from the summaries of blocks. Records are read only for the rows of that page.

A stored summary is used if all records of its block count. Otherwise it is made anew from those that do: after a rollback,
for a forgotten agent, and at the end of the time that is asked for.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain, islice
from typing import Final, NamedTuple

import msgspec

from protocol.envelope import OUTSIDE
from protocol.history.reader import HistoryReader, hidden_by, is_hidden
from protocol.history.records import WAITING, Line, Turn
from protocol.history.segments import Segment, hash_of
from protocol.history.summaries import (
    DONE,
    FAILED,
    INPUT,
    STATES,
    Mark,
    Summary,
    decode_done,
    decode_facets,
    decode_marks,
    decode_tasks,
    encode,
    summary_of,
)

NO_END: Final = 1 << 63
_LOOKED_UP_MAX: Final = 1_000
"""For more tasks, the whole index would be read, and would lead to most blocks."""


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """Which tasks. Times are as `Turn.number`."""

    state: str = ""
    kind: str = ""
    prefix: str = ""
    labels: dict[str, str] = {}
    since: int = 0
    until: int = NO_END
    before: tuple[int, int] = (NO_END, 0)
    """The `Found.place` of the last row of the page before."""
    limit: int = 50


class Found(NamedTuple):
    """One task."""

    token: str
    place: tuple[int, int]
    """The number of its last record in the wanted time, and the hash of its token."""
    state: str
    first: Turn
    """The oldest record of its input, or else its oldest one."""
    cause: Turn | None
    """The record that gives it its state."""


class _Block:
    """The records of a block that count."""

    def __init__(
        self, span: tuple[int, int], turns: Callable[[], list[Turn]], stored: Callable[[], Summary | None] | None = None
    ) -> None:
        self.first, self.last = span
        self.turns = turns
        self._stored = stored

    @cached_property
    def summary(self) -> Summary:
        return (self._stored() if self._stored else None) or summary_of(self.turns())

    def having(self, facet: str) -> list[str]:
        if encode(facet) not in self.summary.facets:
            return []
        tasks = list(decode_tasks(self.summary.tasks))
        return [tasks[at] for at in decode_facets(self.summary.facets).get(facet, ())]


def _block_of(turns: list[Turn]) -> _Block:
    numbers = [each.number for each in turns] or [0]
    return _Block((min(numbers), max(numbers)), lambda: turns)


class TaskReader(HistoryReader):
    def page(self, wanted: Wanted, present: Sequence[Turn] = ()) -> tuple[list[Found], bool]:
        """Tasks, the one with the newest record first, and whether there are more.

        Args:
            wanted: Which.
            present: Notes of the messages that are not handled at this moment. They say more than older notes.
        """
        return self._retried(lambda: self._page(wanted, _block_of([*present])))

    def _page(self, wanted: Wanted, present: _Block) -> tuple[list[Found], bool]:
        stored, unstored = self._blocks()
        everything = [unstored, *(block for blocks in stored.values() for block in blocks)]

        def blocks_of(tasks: Collection[str] | None) -> list[_Block]:
            """At least those that have any of these."""
            if tasks is None or len(tasks) > _LOOKED_UP_MAX:
                return everything
            hashes = set(map(hash_of, tasks))
            return [unstored, *self._each(lambda each: [stored[each][at] for at in each.blocks_with(hashes)], stored)]

        only: set[str] | None = None
        never: set[str] = set()
        marks = _marks(everything, present) if wanted.state else []
        # A task that has failed in one place may still need a person in another.
        if wanted.state and wanted.state != WAITING:
            rank = STATES.index(wanted.state)
            never = {each.task for each in marks if each.state < rank}
        if wanted.state and wanted.state != DONE:
            only = {each.task for each in marks if STATES[each.state] == wanted.state}
        near = blocks_of(only)
        for facet in filter(None, (*(f"{name}={value}" for name, value in wanted.labels.items()), wanted.kind)):
            having = chain.from_iterable(block.having(facet) for block in (present, *near))
            only = set(having) if only is None else only.intersection(having)
            near = blocks_of(only) if near is everything else near
        if only is not None:
            only, never = only - never, set()
        found = dict(islice(_newest_first([present, *near], wanted, only, never), wanted.limit + 1))
        places = dict(islice(found.items(), wanted.limit))
        near = blocks_of(places) if near is everything else near
        marks = [x for x in (marks if wanted.state else _marks(near, present)) if x.task in places]
        marks = [each for each in marks if wanted.state in {"", STATES[each.state]}]
        return self._rows(places, marks, [*near, present]), len(found) > wanted.limit

    def _blocks(self) -> tuple[dict[Segment, list[_Block]], _Block]:
        listed, graves = self._list()
        tombstones = [*self._tombstones, *self._each(self._all_of, graves)]
        segments = self._each(lambda each: [self._open(each)], listed)
        self.line = line = Line(self._links)
        hidden = hidden_by(tombstones, line)
        hashes = set(map(hash_of, hidden))

        def counting(turns: Iterable[Turn]) -> list[Turn]:
            return [each for each in turns if not (line.undone(each) or is_hidden(each, hidden))]

        def turns(segment: Segment, block: int) -> list[Turn]:
            return counting(self._guarded(segment.turns, block))

        def summary(segment: Segment, block: int) -> Summary | None:
            found = next(iter(self._guarded(lambda at: [segment.summary(at)], block)), None)
            return None if found is None or any(line.has_undone(*each[:2]) for each in found.newest) else found

        def blocks(segment: Segment) -> list[tuple[Segment, list[_Block]]]:
            stale = segment.blocks_with(hashes)
            found = [
                _Block(span, partial(turns, segment, at), None if at in stale else partial(summary, segment, at))
                for at, span in enumerate(segment.spans)
            ]
            return [(segment, found)]

        return dict(self._each(blocks, segments)), _block_of(counting(self._unstored))

    def _rows(self, places: dict[str, tuple[int, int]], marks: list[Mark], near: list[_Block]) -> list[Found]:
        """A task may have records in each block, so only those of its beginning and of its mark are read."""
        shown = {each.task: each for each in sorted(marks, key=lambda each: (-each.state, each.number))}
        begins: dict[str, _Block] = {}
        inputs: dict[str, _Block] = {}
        causes: list[_Block] = []
        for block in sorted(near, key=lambda each: -each.first):
            here = places.keys() & decode_tasks(block.summary.tasks).keys()
            begins |= dict.fromkeys(here, block)
            inputs |= dict.fromkeys(here.intersection(block.having(INPUT)), block)
            if any(block.first <= shown[task].number <= block.last for task in here & shown.keys()):
                causes.append(block)
        records: dict[str, list[Turn]] = {task: [] for task in places}
        needed = dict.fromkeys((*(begins | inputs).values(), *causes))
        for turn in self._each(lambda block: [x for x in block.turns() if x.message.origin in places], needed):
            records[turn.message.origin].append(turn)
        rows = []
        for task, turns in records.items():
            mark = shown.get(task)
            if turns:  # else its block is damaged, and the answer says so
                first = min(turns, key=lambda each: (each.message.source != OUTSIDE, each.number))
                cause = next((each for each in turns if mark and each.number == mark.number), None)
                rows.append(Found(task, places[task], STATES[mark.state] if mark else DONE, first, cause))
        return rows


def _marks(blocks: list[_Block], present: _Block) -> list[Mark]:
    """Those that nothing has replaced or taken away. Blocks overlap in time, so their order must not matter."""
    marks: dict[int, Mark] = {}
    for block in blocks:
        own = decode_marks(block.summary.marks)
        later = {key: marks[key] for key in own.keys() & marks.keys() if marks[key] > own[key]}
        marks |= own
        marks |= later
    for block in blocks if marks else ():
        for key in marks.keys() & decode_done(block.summary.done):
            # A token that is used again after it was forgotten gives a turn with the same key.
            if ((mark := marks[key]).incarnation, mark.after, mark.number) <= block.summary.newest[-1]:
                del marks[key]
    for key, mark in decode_marks(present.summary.marks).items():
        # The message that has stopped an agent is still in its mailbox.
        if key not in marks or STATES[marks[key].state] not in {FAILED, STATES[mark.state]}:
            marks[key] = mark
    return [*marks.values()]


def _newest_first(
    blocks: list[_Block], wanted: Wanted, only: set[str] | None, never: set[str]
) -> Iterator[tuple[str, tuple[int, int]]]:
    """Each wanted task with its place. Those that have had their place are added to `never`."""
    blocks = sorted((x for x in blocks if x.last >= wanted.since and x.first <= wanted.until), key=lambda x: x.last)
    coming: list[tuple[int, int, str]] = []
    prefix = wanted.prefix.encode(errors="replace")
    while (blocks or coming) and (only is None or len(never) < len(only)):
        if coming and (not blocks or -coming[0][0] > blocks[-1].last):
            number, hashed, task = heapq.heappop(coming)
            if task not in never and wanted.since <= -number and (-number, -hashed) < wanted.before:
                yield task, (-number, -hashed)
            never.add(task)
            continue
        if (block := blocks.pop()).last > wanted.until:
            block = _block_of([each for each in block.turns() if each.number <= wanted.until])
        if prefix not in block.summary.tasks:
            continue
        tasks = decode_tasks(block.summary.tasks)
        new = (set(tasks) if only is None else only.intersection(tasks)) - never
        if block.first > wanted.before[0]:
            never |= new
            continue
        for task in new:
            if task.startswith(wanted.prefix):
                heapq.heappush(coming, (-tasks[task], -hash_of(task), task))
