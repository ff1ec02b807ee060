"""Builds the task list of the API and CLI from the stored turn history. A task is all turns caused by one input.

The history is stored in *segments*, each a header (*head*) and compressed *blocks* of turn records. Tasks are found in
the blocks' summaries. Records are read only for the rows of the requested page.

A stored summary is used if all records of its block still apply. Otherwise it is rebuilt from those that do: after a
rollback, for a deleted agent, and at the end of the requested time range. A summary has a *mark* for every turn that is
not done.

Most pages come from a *window* of the newest blocks that begin before the cursor. Blocks outside it are found through
the segments' indexes, and only for the tasks of the page. A search for a state other than done reads only the summaries
that the segments' heads list for that state.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain, islice
from typing import Final, NamedTuple

import msgspec

from protocol.envelope import OUTSIDE, starts_task
from protocol.epochs.journal import NEXT_ROUND, SEND
from protocol.headers import RETRY_OF
from protocol.history.names import ListedSegment
from protocol.history.reader import HistoryReader, hidden_by, is_hidden
from protocol.history.records import COMMITTED, NOTES, RUNNING, WAITING, Lineage, NewestEpoch, Turn
from protocol.history.segments import Segment, hash_of
from protocol.history.summaries import (
    ANY_STATE,
    DONE,
    FAILED,
    INPUT,
    PARENT_FACET,
    STATES,
    STATUS_FACET,
    SUBSTATE_FACET,
    OpenTurnMark,
    Summary,
    decode_done,
    decode_facets,
    decode_marks,
    decode_tasks,
    encode,
    is_child,
    state_of,
    substate_of,
    summary_of,
)
from protocol.history.totals import spreads
from protocol.limits import RUNNING_LISTED_MAX
from protocol.substates import LIVE_FILTERS, REJECTED

NO_END: Final = 1 << 63
OPEN: Final = "open"
"""A filter for the tasks that still have work. Such a task may be shown as failed."""
_OPEN_STATES: Final = frozenset({WAITING, RUNNING, "paused"})
_LOOKED_UP_MAX: Final = 1_000
"""Above this many tasks, an index lookup would read the whole index and match most blocks anyway."""
_TYPICAL_BLOCK_BYTES: Final = 16_384
"""The stored size of a full block of short turns. It only guides read-ahead."""
_WINDOWS: Final = (2, 8, 32, 128)
"""The window sizes that are tried, in blocks. After that, the whole history is searched."""
_OVERSAMPLING: Final = 3
"""With filters, a window supplies this many candidates for each row."""
_SKEW_US: Final = 300_000_000
"""A host's clock may be this far behind, so that a turn seems to precede the one that has caused it."""


class TaskQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A task query. Times are in microseconds since 1970, like `Turn.number`."""

    state: str = ""
    substate: str = ""
    """Narrows the search. The caller selects by `TaskMatch.substates`."""
    kind: str = ""
    status: str = ""
    """Matches the tasks that have ever had this status. `TaskMatch.status` is the current one."""
    parent: str = ""
    prefix: str = ""
    search: str = ""
    """Matches a part of the token, or the whole value of a label, in any case."""
    labels: dict[str, str] = {}
    since: int = 0
    until: int = NO_END
    before: tuple[int, int] = (NO_END, 0)
    """Cursor: the `TaskMatch.place` of the previous page's last row."""
    limit: int = 50
    all_running: bool = False
    """Append the running tasks of all later pages. See `TaskReader.running`."""
    overrides: dict[str, str] = {}
    """Token -> state, for paused and cancelled tasks. The ledger decides their state, whatever their turns say."""

    @property
    def states(self) -> frozenset[str]:
        """The states that `state` stands for."""
        return _OPEN_STATES if self.state == OPEN else frozenset({self.state})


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
    status: str = ""
    substates: frozenset[str] = frozenset()
    """Those of its input, and of its messages that are not done."""


class _Block:
    """Lazy access to a block's live records and their summary."""

    def __init__(
        self,
        span: tuple[int, int],
        turns: Callable[[], list[Turn]],
        stored: Callable[[], Summary | None] | None = None,
        states: int = ANY_STATE,
    ) -> None:
        self.first, self.last = span
        self.turns = turns
        self._stored = stored
        self.states = states

    @cached_property
    def summary(self) -> Summary:
        return (self._stored() if self._stored else None) or summary_of(self.turns())

    def having(self, facet: str) -> list[str]:
        if encode(facet) not in self.summary.facets:
            return []
        tasks = list(decode_tasks(self.summary.tasks))
        return [tasks[at] for at in decode_facets(self.summary.facets).get(facet, ())]

    def mentioning(self, text: str) -> Iterator[str]:
        """Yield the tasks that match `TaskQuery.search`."""
        text = text.lower()
        # Bytes are searched much faster than they are decoded, but only ASCII has a case there.
        if text.isascii() and text.encode() not in (self.summary.tasks + self.summary.facets).lower():
            return
        tasks = list(decode_tasks(self.summary.tasks))
        yield from (task for task in tasks if text in task.lower())
        for facet, having in decode_facets(self.summary.facets).items():
            if facet.partition("=")[2].lower() == text:
                yield from map(tasks.__getitem__, having)

    def contradicting(self, labels: dict[str, str]) -> Iterator[str]:
        """Yield the tasks that start in this block without one of these labels."""
        started = set(self.having(INPUT))
        for name, value in labels.items():
            yield from started.difference(self.having(f"{name}={value}"))


def _block_of(turns: list[Turn]) -> _Block:
    numbers = [turn.number for turn in turns] or [0]
    return _Block((min(numbers), max(numbers)), lambda: turns)


class TaskReader(HistoryReader):
    """Runs one query for a page of tasks. It opens segments from the newest to the oldest, as far as needed."""

    _unopened: list[ListedSegment]
    _opened: dict[Segment, list[_Block]]
    _all_tombstones: list[Turn]
    _hidden: dict[str, tuple[int, int, int]]

    def page(self, wanted: TaskQuery, present: Sequence[Turn] = ()) -> tuple[list[TaskMatch], bool]:
        """Tasks, the one with the newest record first, and whether there are more.

        Args:
            wanted: The query.
            present: Progress records of the currently unhandled messages. They override stored ones.
        """
        return self._retried(lambda: self._page(wanted, _block_of([*present])))

    def running(self, wanted: TaskQuery, present: Sequence[Turn]) -> list[TaskMatch]:
        """Like `page`, but return all matches that have a record in `present`, without a limit.

        These records are never stored, so such a task loses its place in the order when its turn ends.
        """
        tasks = {turn.message.origin for turn in present}
        tasks -= {turn.message.origin for turn in present if wanted.before[0] < turn.number <= wanted.until}
        if not tasks:
            return []

        def search() -> list[TaskMatch]:
            unstored = self._start()
            self._open_next(len(self._unopened))
            unlimited = msgspec.structs.replace(wanted, limit=len(tasks))
            return self._search(unlimited, unstored, _block_of([*present]), among=tasks)[0]

        return self._retried(search)

    def after(self, epoch: NewestEpoch) -> list[Turn]:
        """Return the newest stored records of the finished turns that this epoch lacks."""

        def lacks(order: tuple[int, ...]) -> bool:
            return order[:2] >= (epoch.incarnation, epoch.number)

        def search() -> list[Turn]:
            self._start()
            since = epoch.started_at // 1000 - _SKEW_US
            self._open_next(sum(entry.last >= since for entry in self._unopened))
            blocks = (block for block in chain.from_iterable(self._opened.values()) if block.last >= since)
            newest_first = sorted(blocks, key=lambda block: -block.last)
            turns = chain.from_iterable(
                block.turns() for block in newest_first if any(map(lacks, block.summary.newest))
            )
            finished = (turn for turn in turns if lacks(turn.order) and turn.outcome not in NOTES)
            return list(islice(finished, RUNNING_LISTED_MAX))

        return self._retried(search)

    def children(self, parent: str, began: int, present: Sequence[Turn]) -> dict[str, str]:
        """Return the states of all children of an agent. Those from long before `began` may be missing."""
        live = _block_of([*present])

        def search() -> dict[str, str]:
            unstored = self._start()
            children = self._children_of(parent, began, unstored, live)
            return self._states(dict.fromkeys(children, began), unstored, live)

        return self._retried(search)

    def children_by_task(self, firsts: Sequence[Turn], present: Sequence[Turn]) -> dict[str, dict[str, str]]:
        """Return the states of the children that each task has started at the agent of its first record."""
        return self._retried(lambda: self._children_by_task(firsts, _block_of([*present])))

    def _children_by_task(self, firsts: Sequence[Turn], present: _Block) -> dict[str, dict[str, str]]:
        unstored = self._start()
        by_task: dict[str, set[str]] = {}
        starts: dict[str, int] = {}
        newest_first = sorted(firsts, key=lambda first: -first.began)
        stored = self._blocks_with_children({first.message.target: first.began // 1000 for first in newest_first})
        for first in newest_first:
            of_agent = _children_in(stored, first.message.target, first.began // 1000, unstored, present)
            children = by_task[first.message.origin] = self._started_by(first, of_agent, unstored, present)
            starts |= dict.fromkeys(children, first.began // 1000)
        states = self._states(starts, unstored, present)
        return {task: {child: states[child] for child in children} for task, children in by_task.items()}

    def _states(self, starts: dict[str, int], unstored: _Block, present: _Block) -> dict[str, str]:
        """Return the states of some tasks. `starts` has the earliest time at which each may have begun."""
        if not starts:
            return {}
        blocks = self._blocks_since({task: start - _SKEW_US for task, start in starts.items()})
        marks = sorted(_marks([unstored, *blocks], present), key=lambda mark: -mark.state)
        states = {mark.task: STATES[mark.state] for mark in marks}
        return {task: states.get(task, DONE) for task in starts}

    def _started_by(self, first: Turn, of_agent: set[str], unstored: _Block, present: _Block) -> set[str]:
        """Return one task's children. The index has them by agent, and an agent takes part in many tasks."""
        task = first.message.origin
        agent = first.message.target
        began = first.began // 1000
        if not of_agent:
            return set()

        def records_at(target: str, token: str, since: int) -> Iterator[Turn]:
            kind = target.partition("/")[0]
            for block in (unstored, present, *self._blocks_since({token: since})):
                if token in block.having(kind):
                    of_task = (turn for turn in block.turns() if turn.message.origin == token)
                    yield from (turn for turn in of_task if turn.message.target == target)

        turns = list(records_at(agent, task, began - _SKEW_US))
        # Only a workflow has sends or rounds among its steps, and all its children come from its one run.
        if any(step.kind in {SEND, NEXT_ROUND} for turn in turns for step in turn.steps):
            return of_agent
        child = min(of_agent)
        is_workflow = any(turn.message.is_child_start for turn in records_at(child, child, began - _SKEW_US))
        if not is_workflow:
            if any(map(_may_lack_sends, turns)):
                return of_agent
            return of_agent & {sent.target for turn in turns for sent in turn.sends if is_child(sent)}
        # The record of an open run has no steps. A message that waits for that workflow looks the same, so the run is
        # recognised by its token, if it was started under its own name.
        if task == agent:
            return of_agent
        has_all_steps = any(turn.outcome == COMMITTED and not turn.left_out for turn in turns)
        return set() if has_all_steps or any(records_at(agent, agent, 0)) else of_agent

    def _children_of(self, parent: str, began: int, unstored: _Block, present: _Block) -> set[str]:
        return _children_in(self._blocks_with_children({parent: began}), parent, began, unstored, present)

    def _blocks_with_children(self, parents: dict[str, int]) -> list[_Block]:
        """Look up the blocks with children of these agents, each from the time at which it began."""
        return self._blocks_since({PARENT_FACET + parent: began - _SKEW_US for parent, began in parents.items()})

    def _start(self) -> _Block:
        """Open the newest segment, and return the records that are in none."""
        self._unopened, tombstone_segments = self._list()
        self._all_tombstones = [*self._tombstones, *self._read_parallel(self._all_of, tombstone_segments)]
        self._opened = {}
        self._open_next(1)
        return _block_of(self._live(self._unstored))

    def _page(self, wanted: TaskQuery, present: _Block) -> tuple[list[TaskMatch], bool]:
        unstored = self._start()
        if wanted.state in {"", DONE} and not (wanted.parent or wanted.substate or wanted.search):
            rows = self._recent(wanted, unstored, present)
            if len(rows) > wanted.limit:
                return rows[: wanted.limit], True
        self._open_next(len(self._unopened))
        return self._search(wanted, unstored, present)

    def _recent(self, wanted: TaskQuery, unstored: _Block, present: _Block) -> list[TaskMatch]:
        """Return the first matches, as far as a window has them."""
        filtered = wanted.state or wanted.kind or wanted.labels or wanted.status
        count = wanted.limit * (_OVERSAMPLING if filtered else 1) + 1
        top = min(wanted.before[0], wanted.until)
        newer: dict[_Block, None] = {}
        for size in _WINDOWS:
            window, floor = self._window(size, top)
            if not floor:
                break
            while True:
                blocks = [unstored, *newer, *window]
                sort_keys = _first_above(floor, count, wanted, blocks, present)
                if len(sort_keys) < count:
                    break
                # A newer record may put a task on an earlier page, or change its state.
                found = self._blocks_since(dict.fromkeys(sort_keys, top + 1))
                if not (unseen := [block for block in found if block.first > top and block not in newer]):
                    return self._matching(wanted, sort_keys, blocks, present, floor)
                newer |= dict.fromkeys(unseen)
        return []

    def _window(self, size: int, top: int) -> tuple[list[_Block], int]:
        """Return the newest blocks that begin by `top`, and their floor: the highest number in any other one, or 0."""
        while True:
            begun = (block for block in chain.from_iterable(self._opened.values()) if block.first <= top)
            blocks = sorted(begun, key=lambda block: -block.last)
            floor = blocks[size].last if len(blocks) > size else 0
            if not self._unopened or self._unopened[0].last <= floor:
                return blocks[:size], floor
            # Doubling keeps round trips few among many small segments. A large one probably fills the window alone.
            count = 0
            for entry in self._unopened[: len(self._opened) or 1]:
                if entry.last <= floor:
                    break
                count += 1
                if not floor and entry.size > size * _TYPICAL_BLOCK_BYTES:
                    break
            self._open_next(count)

    def _matching(
        self,
        wanted: TaskQuery,
        sort_keys: dict[str, tuple[int, int]],
        window: list[_Block],
        present: _Block,
        floor: int,
    ) -> list[TaskMatch]:
        """Complete the tasks of a window with their older records, and apply the filters."""
        rows = self._rows(sort_keys, _marks(window, present), [*window, present])
        starts = {row.token: _earliest_record(row.first) for row in rows}
        earlier = self._blocks_since({task: start for task, start in starts.items() if start <= floor})
        blocks = list(dict.fromkeys((*window, *earlier)))
        if len(blocks) > len(window):
            rows = self._rows(sort_keys, _marks(blocks, present), [*blocks, present])
        for facet in _facets(wanted):
            having = {task for block in (present, *blocks) for task in block.having(facet)}
            rows = [row for row in rows if row.token in having]
        return [row for row in rows if wanted.state in {"", wanted.overrides.get(row.token, row.state)}]

    def _blocks_since(self, starts: dict[str, int]) -> list[_Block]:
        """Look up the blocks of these tasks, each in the segments that end at or after its record number."""
        oldest = min(starts.values(), default=NO_END)
        self._open_next(sum(listed.last >= oldest for listed in self._unopened))
        hashed_starts = [(hash_of(task), start) for task, start in starts.items()]

        def look_up(segment: Segment) -> list[_Block]:
            end = max(last for _, last in segment.spans)
            hashes = [hashed for hashed, start in hashed_starts if start <= end]
            return [self._opened[segment][at] for at in segment.blocks_with(hashes)]

        return self._read_parallel(look_up, self._opened)

    def _search(
        self, wanted: TaskQuery, unstored: _Block, present: _Block, among: set[str] | None = None
    ) -> tuple[list[TaskMatch], bool]:
        """Find a page in all segments. `among` restricts it to these tasks."""
        everything = [unstored, *chain.from_iterable(self._opened.values())]

        def blocks_of(tasks: Collection[str] | None) -> list[_Block]:
            """Return a superset of the blocks that contain any of these tasks."""
            if tasks is None or len(tasks) > _LOOKED_UP_MAX:
                return everything
            return [unstored, *self._blocks_since(dict.fromkeys(tasks, 0))]

        only: set[str] | None = None
        never: set[str] = set()
        marks = _marks(everything, present) if wanted.state == DONE else []
        overridden = {task for task, state in wanted.overrides.items() if state in wanted.states}
        if wanted.state not in {"", DONE}:
            possible = {task for state in wanted.states for task in _ever_in_state([present, *everything], state)}
            possible |= overridden
            marks = [mark for mark in _marks(blocks_of(possible), present) if mark.task in possible]
        # A task that has failed in one place may still need a person in another.
        if wanted.state in STATES and wanted.state != WAITING:
            rank = STATES.index(wanted.state)
            never = {mark.task for mark in marks if mark.state < rank}
        if wanted.state and wanted.state != DONE:
            only = {mark.task for mark in marks if STATES[mark.state] in wanted.states}
            if wanted.state == OPEN:
                # A message that has stopped its agent is marked as failed. Unlike a dead letter, it is still present.
                only |= {mark.task for mark in decode_marks(present.summary.marks).values()}
        if wanted.state:
            never = never.union(wanted.overrides) - overridden
            only = None if only is None else only | overridden
        if wanted.parent:
            children = self._children_of(wanted.parent, wanted.since, unstored, present)
            only = children if only is None else only & children
        if wanted.search:
            mentioned = {task for block in (present, *everything) for task in block.mentioning(wanted.search)}
            only = mentioned if only is None else only & mentioned
        if among is not None:
            only = among if only is None else only & among
        candidates = blocks_of(only)
        for facet in _facets(wanted):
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
        # Under this filter, a task that has also failed is shown with what it waits for.
        marks = [mark for mark in marks if wanted.state != WAITING or STATES[mark.state] != FAILED]
        return self._rows(sort_keys, marks, [*candidates, present]), len(matches) > wanted.limit

    def _live(self, turns: Iterable[Turn]) -> list[Turn]:
        return [turn for turn in turns if not (self.line.undone(turn) or is_hidden(turn, self._hidden))]

    def _open_next(self, count: int) -> None:
        """Open the newest remaining segments. Older ones are not needed to tell which of their records are undone."""
        segments = self._read_parallel(lambda entry: [self._open(entry)], self._unopened[:count])
        del self._unopened[:count]
        self.line = line = Lineage(self._links)
        self._hidden = hidden_by(self._all_tombstones, line)
        hashes = set(map(hash_of, self._hidden))

        def turns(segment: Segment, block: int) -> list[Turn]:
            return self._live(self._guarded(segment.turns, block))

        def summary(segment: Segment, block: int) -> Summary | None:
            found = next(iter(self._guarded(lambda at: [segment.summary(at)], block)), None)
            return None if found is None or any(line.has_undone(*order[:2]) for order in found.newest) else found

        def blocks(segment: Segment) -> list[tuple[Segment, list[_Block]]]:
            stale = segment.blocks_with(hashes)
            views = [
                _Block(
                    span,
                    partial(turns, segment, at),
                    None if at in stale else partial(summary, segment, at),
                    segment.states[at],
                )
                for at, span in enumerate(segment.spans)
            ]
            return [(segment, views)]

        self._opened.update(self._read_parallel(blocks, segments))

    def _rows(
        self, sort_keys: dict[str, tuple[int, int]], marks: list[OpenTurnMark], candidates: list[_Block]
    ) -> list[TaskMatch]:
        """Build the rows. A task may span all blocks, so only the blocks with its start and its mark are read."""
        shown = {item.task: item for item in sorted(marks, key=lambda item: (-item.state, item.number))}
        begins: dict[str, _Block] = {}
        inputs: dict[str, _Block] = {}
        causes: list[_Block] = []
        for block in sorted(candidates, key=lambda block: -block.first):
            here = sort_keys.keys() & decode_tasks(block.summary.tasks).keys()
            if not here:
                continue
            begins |= dict.fromkeys(here, block)
            inputs |= dict.fromkeys(here.intersection(block.having(INPUT)), block)
            if here.intersection(block.having(STATUS_FACET)) or any(
                block.first <= shown[task].number <= block.last for task in here & shown.keys()
            ):
                causes.append(block)
        records: dict[str, list[Turn]] = {task: [] for task in sort_keys}
        needed = dict.fromkeys((*(begins | inputs).values(), *causes))
        for turn in self._read_parallel(
            lambda block: [record for record in block.turns() if record.message.origin in sort_keys], needed
        ):
            records[turn.message.origin].append(turn)
        marked: dict[str, list[OpenTurnMark]] = {task: [] for task in sort_keys}
        for item in marks:
            marked.get(item.task, []).append(item)
        rows = []
        for task, turns in records.items():
            mark = shown.get(task)
            if turns:  # else its block is damaged, and the answer says so
                first = min(turns, key=lambda record: (not starts_task(record.message), record.number))
                cause = next((record for record in turns if mark and record.number == mark.number), None)
                own = (record for record in turns if starts_task(record.message))
                statuses = ((record.order, record.status) for record in own if record.status or _ends_round(record))
                _, status = max(statuses, default=((), ""))
                state = STATES[mark.state] if mark else DONE
                substates = _substates(marked[task], first, cause)
                rows.append(TaskMatch(task, sort_keys[task], state, first, cause, status, substates))
        return rows


def _children_in(stored: list[_Block], parent: str, began: int, unstored: _Block, present: _Block) -> set[str]:
    recent = (block for block in stored if block.last >= began - _SKEW_US)
    return {task for block in (unstored, present, *recent) for task in block.having(PARENT_FACET + parent)}


def _first_above(
    floor: int, count: int, wanted: TaskQuery, blocks: list[_Block], present: _Block
) -> dict[str, tuple[int, int]]:
    """Return the sort keys of a window's first tasks. Below the floor, a task outside the window could come first."""
    excluded = {task for block in blocks if wanted.labels for task in block.contradicting(wanted.labels)}
    candidates = islice(_newest_first([present, *blocks], wanted, None, excluded), count)
    return {task: key for task, key in candidates if key[0] > floor}


def _substates(marks: list[OpenTurnMark], first: Turn, cause: Turn | None) -> frozenset[str]:
    def of(mark: OpenTurnMark) -> str:
        """An old mark has no substate, but its record may be at hand."""
        outcome = cause.outcome if cause is not None and cause.number == mark.number else ""
        return substate_of(outcome, STATES[mark.state], mark.substate)

    return frozenset((*map(of, marks), *([DONE] if state_of(first) == DONE else [])))


def _ends_round(turn: Turn) -> bool:
    """Whether a workflow has continued as new, which clears its status."""
    return turn.outcome == COMMITTED and any(step.kind == NEXT_ROUND for step in turn.steps)


def _may_lack_sends(turn: Turn) -> bool:
    """A record that is too long has all its lists cut to the same maximum length."""
    longest_other = max(len(turn.steps), len(turn.timers), len(turn.outputs))
    return turn.left_out > 0 and len(turn.sends) >= longest_other


def _facets(wanted: TaskQuery) -> list[str]:
    facets = [f"{name}={value}" for name, value in wanted.labels.items()]
    if wanted.kind:
        facets.append(wanted.kind)
    if wanted.status:
        facets.append(STATUS_FACET + wanted.status)
    if wanted.substate in LIVE_FILTERS:
        facets.append(SUBSTATE_FACET + wanted.substate)
    return facets


def _earliest_record(first: Turn) -> int:
    """Return a lower bound for the record numbers of a task, given the oldest record found so far."""
    message = first.message
    repeated = first.attempt > 1 or message.commits or RETRY_OF in dict(message.headers)
    # A question leaves an earlier note, and a called agent finishes before its caller.
    waited = first.left_out or any(step.kind != "step" for step in first.steps)
    # Agents may add to a task that they have named, so such a message need not be its first.
    is_first = message.source == OUTSIDE or message.origin == message.id.hex()
    if first.outcome != COMMITTED or repeated or waited or not is_first:
        return 0
    return first.began // 1000 - (_SKEW_US if spreads(first) else 0)


def _ever_in_state(blocks: list[_Block], state: str) -> set[str]:
    """Return the tasks with a mark of this state, whether or not it is still in effect."""
    if state not in STATES:
        return set()
    rank = STATES.index(state)
    marked = (block for block in blocks if block.states >> rank & 1)
    return {mark.task for block in marked for mark in decode_marks(block.summary.marks).values() if mark.state == rank}


def _marks(blocks: list[_Block], present: _Block) -> list[OpenTurnMark]:
    """Return the marks still in effect. Blocks overlap in time, so the result must not depend on their order."""
    marks: dict[int, OpenTurnMark] = {}
    for block in blocks:
        own = decode_marks(block.summary.marks)
        later = {key: marks[key] for key in own.keys() & marks.keys() if marks[key] > own[key]}
        marks |= own
        marks |= later
    if marks:
        for block in blocks:
            for key in marks.keys() & decode_done(block.summary.done):
                # A token that is used again after it was forgotten gives a turn with the same key.
                if ((mark := marks[key]).incarnation, mark.after, mark.number) <= block.summary.newest[-1]:
                    del marks[key]
    for key, mark in decode_marks(present.summary.marks).items():
        # The message that has stopped an agent is still in its mailbox. A rejected one is open until that is durable.
        if (
            key not in marks
            or marks[key].substate == REJECTED
            or STATES[marks[key].state] not in {FAILED, STATES[mark.state]}
        ):
            marks[key] = mark
        elif marks[key].state == mark.state:
            marks[key] = msgspec.structs.replace(marks[key], substate=mark.substate)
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
