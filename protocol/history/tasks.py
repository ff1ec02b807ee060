"""Lists tasks (all turns caused by one input) from block summaries. Records are read only for the page's rows.

A stored summary is used if all records of its block still apply. Otherwise it is rebuilt from those that do: after a
rollback, for a deleted agent, and at the end of the requested time range. A summary has a *mark* for every turn that is
not done.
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
from protocol.history.records import WAITING, Lineage, Turn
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
"""Above this many tasks, an index lookup would read the whole index and match most blocks anyway."""


class TaskQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A task query. Times are in microseconds since 1970, like `Turn.number`."""

    state: str = ""
    kind: str = ""
    prefix: str = ""
    labels: dict[str, str] = {}
    since: int = 0
    until: int = NO_END
    before: tuple[int, int] = (NO_END, 0)
    """Cursor: the `TaskMatch.place` of the previous page's last row."""
    limit: int = 50
    overrides: dict[str, str] = {}
    """Token -> state, for paused and cancelled tasks. The ledger decides their state, whatever their turns say."""


class TaskMatch(NamedTuple):
    """One task."""

    token: str
    place: tuple[int, int]
    """Sort key: the number of its last record in the time range, and the hash of its token."""
    state: str
    first: Turn
    """The oldest record of its input, or else its oldest one."""
    cause: Turn | None
    """The record that gives it its state."""


class _Block:
    """Lazy access to a block's live records and their summary."""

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
    numbers = [turn.number for turn in turns] or [0]
    return _Block((min(numbers), max(numbers)), lambda: turns)


class TaskReader(HistoryReader):
    def page(self, wanted: TaskQuery, present: Sequence[Turn] = ()) -> tuple[list[TaskMatch], bool]:
        """Tasks, the one with the newest record first, and whether there are more.

        Args:
            wanted: The query.
            present: Progress records of the currently unhandled messages. They override stored ones.
        """
        return self._retried(lambda: self._page(wanted, _block_of([*present])))

    def _page(self, wanted: TaskQuery, present: _Block) -> tuple[list[TaskMatch], bool]:
        stored, unstored = self._blocks()
        everything = [unstored, *(block for blocks in stored.values() for block in blocks)]

        def blocks_of(tasks: Collection[str] | None) -> list[_Block]:
            """Return a superset of the blocks that contain any of these tasks."""
            if tasks is None or len(tasks) > _LOOKED_UP_MAX:
                return everything
            hashes = set(map(hash_of, tasks))
            return [
                unstored,
                *self._read_parallel(
                    lambda segment: [stored[segment][at] for at in segment.blocks_with(hashes)], stored
                ),
            ]

        only: set[str] | None = None
        never: set[str] = set()
        marks = _marks(everything, present) if wanted.state else []
        # A task that has failed in one place may still need a person in another.
        if wanted.state in STATES and wanted.state != WAITING:
            rank = STATES.index(wanted.state)
            never = {mark.task for mark in marks if mark.state < rank}
        if wanted.state and wanted.state != DONE:
            only = {mark.task for mark in marks if STATES[mark.state] == wanted.state}
        if wanted.state:
            overridden = {task for task, state in wanted.overrides.items() if state == wanted.state}
            never = never.union(wanted.overrides) - overridden
            only = None if only is None else only | overridden
        candidates = blocks_of(only)
        for facet in filter(None, (*(f"{name}={value}" for name, value in wanted.labels.items()), wanted.kind)):
            having = chain.from_iterable(block.having(facet) for block in (present, *candidates))
            only = set(having) if only is None else only.intersection(having)
            candidates = blocks_of(only) if candidates is everything else candidates
        if only is not None:
            only = only - never
            never = set()
        matches = dict(islice(_newest_first([present, *candidates], wanted, only, never), wanted.limit + 1))
        sort_keys = dict(islice(matches.items(), wanted.limit))
        candidates = blocks_of(sort_keys) if candidates is everything else candidates
        marks = [mark for mark in (marks if wanted.state else _marks(candidates, present)) if mark.task in sort_keys]
        marks = [mark for mark in marks if wanted.state in {"", STATES[mark.state]}]
        return self._rows(sort_keys, marks, [*candidates, present]), len(matches) > wanted.limit

    def _blocks(self) -> tuple[dict[Segment, list[_Block]], _Block]:
        listed, tombstone_segments = self._list()
        tombstones = [*self._tombstones, *self._read_parallel(self._all_of, tombstone_segments)]
        segments = self._read_parallel(lambda entry: [self._open(entry)], listed)
        self.line = line = Lineage(self._links)
        hidden = hidden_by(tombstones, line)
        hashes = set(map(hash_of, hidden))

        def counting(turns: Iterable[Turn]) -> list[Turn]:
            return [turn for turn in turns if not (line.undone(turn) or is_hidden(turn, hidden))]

        def turns(segment: Segment, block: int) -> list[Turn]:
            return counting(self._guarded(segment.turns, block))

        def summary(segment: Segment, block: int) -> Summary | None:
            found = next(iter(self._guarded(lambda at: [segment.summary(at)], block)), None)
            return None if found is None or any(line.has_undone(*order[:2]) for order in found.newest) else found

        def blocks(segment: Segment) -> list[tuple[Segment, list[_Block]]]:
            stale = segment.blocks_with(hashes)
            views = [
                _Block(span, partial(turns, segment, at), None if at in stale else partial(summary, segment, at))
                for at, span in enumerate(segment.spans)
            ]
            return [(segment, views)]

        return dict(self._read_parallel(blocks, segments)), _block_of(counting(self._unstored))

    def _rows(
        self, sort_keys: dict[str, tuple[int, int]], marks: list[Mark], candidates: list[_Block]
    ) -> list[TaskMatch]:
        """Build the rows. A task may span all blocks, so only the blocks with its start and its mark are read."""
        shown = {item.task: item for item in sorted(marks, key=lambda item: (-item.state, item.number))}
        begins: dict[str, _Block] = {}
        inputs: dict[str, _Block] = {}
        causes: list[_Block] = []
        for block in sorted(candidates, key=lambda block: -block.first):
            here = sort_keys.keys() & decode_tasks(block.summary.tasks).keys()
            begins |= dict.fromkeys(here, block)
            inputs |= dict.fromkeys(here.intersection(block.having(INPUT)), block)
            if any(block.first <= shown[task].number <= block.last for task in here & shown.keys()):
                causes.append(block)
        records: dict[str, list[Turn]] = {task: [] for task in sort_keys}
        needed = dict.fromkeys((*(begins | inputs).values(), *causes))
        for turn in self._read_parallel(
            lambda block: [record for record in block.turns() if record.message.origin in sort_keys], needed
        ):
            records[turn.message.origin].append(turn)
        rows = []
        for task, turns in records.items():
            mark = shown.get(task)
            if turns:  # else its block is damaged, and the answer says so
                first = min(turns, key=lambda record: (record.message.source != OUTSIDE, record.number))
                cause = next((record for record in turns if mark and record.number == mark.number), None)
                rows.append(TaskMatch(task, sort_keys[task], STATES[mark.state] if mark else DONE, first, cause))
        return rows


def _marks(blocks: list[_Block], present: _Block) -> list[Mark]:
    """Return the marks still in effect. Blocks overlap in time, so the result must not depend on their order."""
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
    blocks: list[_Block], wanted: TaskQuery, only: set[str] | None, never: set[str]
) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield matching tasks with their sort keys, newest first. Visited tasks are added to `never`."""
    blocks = sorted(
        (block for block in blocks if block.last >= wanted.since and block.first <= wanted.until),
        key=lambda block: block.last,
    )
    heap: list[tuple[int, int, str]] = []
    prefix = wanted.prefix.encode(errors="replace")
    while (blocks or heap) and (only is None or len(never) < len(only)):
        if heap and (not blocks or -heap[0][0] > blocks[-1].last):
            number, hashed, task = heapq.heappop(heap)
            if task not in never and wanted.since <= -number and (-number, -hashed) < wanted.before:
                yield task, (-number, -hashed)
            never.add(task)
            continue
        if (block := blocks.pop()).last > wanted.until:
            block = _block_of([turn for turn in block.turns() if turn.number <= wanted.until])
        if prefix not in block.summary.tasks:
            continue
        tasks = decode_tasks(block.summary.tasks)
        new = (set(tasks) if only is None else only.intersection(tasks)) - never
        if block.first > wanted.before[0]:
            never |= new
            continue
        for task in new:
            if task.startswith(wanted.prefix):
                heapq.heappush(heap, (-tasks[task], -hash_of(task), task))
