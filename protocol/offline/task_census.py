"""Finds the work that tasks have left in an epoch. A task is all messages with the same `Envelope.origin`.

Only a message of a task can cause another one. So if a consistent cut has none in any mailbox, timer or channel, the
task has terminated (Chandy & Lamport 1985, "Distributed snapshots", section 5). The message of a running turn is still
in its mailbox. Only the store is read, so no sleeping agent is woken.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import msgspec

from protocol.envelope import Envelope, task_of
from protocol.epochs import contents
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import NEVER, View, find, stored_view
from protocol.epochs.stored import StoredEpoch, may_have_work
from protocol.epochs.turn_index import find_turns
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, Manifest
    from protocol.ports import ObjectStore

_Chunks: TypeAlias = "tuple[ChunkRef, ...]"
_Counts: TypeAlias = tuple[tuple[str, int], ...]
"""Pairs of a task and the number of its messages in one stored list."""
_TimerIndex: TypeAlias = dict[str, list[tuple[str, int]]]
"""Task -> the agents that have timers of it, and how many."""


class Remaining(msgspec.Struct):
    """One task's pending work in an epoch."""

    messages: int = 0
    timers: dict[str, int] = {}
    """The number of timers, by agent."""
    dead_letters: int = 0
    """These do not keep a task running: only an operator brings them back."""

    @property
    def has_work(self) -> bool:
        """Whether the task will continue."""
        return bool(self.messages or self.timers)


class TaskCensus:
    """Counts the messages of tasks in successive epochs.

    An epoch never changes, so it is indexed by task once. What it shares with the last one is not read again.
    """

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._index = _EpochIndex()

    def count(self, outline: Manifest, tokens: Iterable[str]) -> dict[str, Remaining]:
        """Return what an epoch has of each of these tasks. Blocks, and raises `StoreError`."""
        index = self._index
        if index.outline != outline:
            index = self._index = _Scan(self._store, outline, index).run()
        return index.remaining(self._store, tokens)


def all_timers(store: ObjectStore, outline: Manifest) -> Iterator[Envelope]:
    """Yield the messages of an epoch's timers and schedules, also of sleepers. Blocks, and raises `StoreError`."""
    return _Scan(store, outline, _EpochIndex()).timers()


class _FiledSleepers:
    """The sleeper files of one participant in an epoch."""

    def __init__(self, epoch: StoredEpoch, participant: str, views: tuple[View, ...]) -> None:
        self.files = tuple(view.ref for view in views)
        self.has_turns = any(view.file.has_turns for view in views)
        self._row = epoch.rows[participant]
        self._unfiled = set(epoch.encoded(participant)) if self.files else set()

    def open(self, store: ObjectStore) -> tuple[View, ...]:
        """Each count has its own views, because the thread of one that has timed out may still be reading."""
        chunks = ChunkReader(store)
        return tuple(stored_view(chunks, file) for file in self.files)

    def is_current(self, agent: str, view: View, views: tuple[View, ...]) -> bool:
        """Whether an agent's record in one of these very `views` is its latest one."""
        newest = None if self._is_hidden(agent) else find(views, agent)
        return newest is not None and newest.view is view

    def messages_of(self, token: str, views: tuple[View, ...]) -> int:
        """Count a task's messages at suspended turns."""
        turns = {entry.agent: entry.turn for entry in find_turns((), views, self._is_hidden, name=token)}
        return sum(task_of(message) == token for turn in turns.values() for message in turn.messages)

    def _is_hidden(self, agent: str) -> bool:
        return agent in self._unfiled or bool(self._row.left and not self._row.holds(agent))


class _AgentWork(NamedTuple):
    """What an encoded record has of each task."""

    record: bytes
    messages: _Counts
    timers: _Counts
    dead_letters: _Counts


class _EpochIndex:
    """The work in one epoch, by task. The next epoch's scan reuses `agents`, `lists` and `files`."""

    def __init__(self, outline: Manifest | None = None) -> None:
        self.outline = outline
        self.messages: Counter[str] = Counter()
        self.dead_letters: Counter[str] = Counter()
        self.timers: _TimerIndex = defaultdict(list)
        """These three leave out the sleeper files. An agent with a dead letter is in none."""
        self.sleepers: list[_FiledSleepers] = []
        self.agents: dict[str, _AgentWork] = {}
        self.lists: dict[_Chunks, _Counts] = {}
        self.files: dict[_Chunks, _TimerIndex] = {}

    def remaining(self, store: ObjectStore, tokens: Iterable[str]) -> dict[str, Remaining]:
        by_task = {
            token: Remaining(self.messages[token], dict(self.timers.get(token, ())), self.dead_letters[token])
            for token in tokens
        }
        for sleepers in self.sleepers:
            has_timers = any(token in self.files[file.chunks] for file in sleepers.files for token in by_task)
            if not (has_timers or sleepers.has_turns):
                continue
            views = sleepers.open(store)
            for token, remaining in by_task.items():
                remaining.messages += sleepers.messages_of(token, views)
                for view in views:
                    timers = self.files[view.ref.chunks].get(token, ())
                    remaining.timers.update(entry for entry in timers if sleepers.is_current(entry[0], view, views))
        return by_task


class _Scan:
    """One pass over an epoch."""

    def __init__(self, store: ObjectStore, outline: Manifest, earlier: _EpochIndex) -> None:
        self._epoch = StoredEpoch(store, outline)
        self._reader = EpochReader(store, outline, samples=True)
        self._chunks = ChunkReader(store)
        self._earlier = earlier
        self._index = _EpochIndex(outline)

    def run(self) -> _EpochIndex:
        for name, row in self._epoch.rows.items():
            self._count_agents(name)
            self._add_sleepers(name)
            snapshot = self._epoch.head(name)
            if snapshot.unrouted or snapshot.backlog:
                self._count_messages(self._reader.unrouted(name))
            # The snapshot of a participant that has left is from an earlier epoch, and its channels are gone.
            if not row.left:
                self._count_channels(name)
        return self._index

    def timers(self) -> Iterator[Envelope]:
        for name in self._epoch.rows:
            unfiled = [agent for agent in self._epoch.awake(name, lambda _, data: may_have_work(data)) if agent.timers]
            self._chunks.expect(ref for agent in unfiled for ref in agent.timers)
            views = self._epoch.views(name)
            sleepers = _FiledSleepers(self._epoch, name, views)
            filed = (
                agent
                for view in views
                for agent in self._agents_with_timers(view)
                if sleepers.is_current(agent.id, view, views)
            )
            for agent in chain(unfiled, filed):
                yield from _timer_messages(self._join(agent.timers), agent.id)

    def _count_channels(self, participant: str) -> None:
        for channel in self._epoch.head(participant).incoming:
            if channel.messages:
                name = f"channel {channel.source}->{participant}"
                items = contents.decode_channel(self._join(channel.chunks), channel.items, name)
                self._count_messages(contents.messages_of(items, name))

    def _count_messages(self, messages: Iterable[Envelope]) -> None:
        self._index.messages.update(filter(None, map(task_of, messages)))

    def _count_agents(self, participant: str) -> None:
        index = self._index
        for agent, work in self._work_of_agents(participant).items():
            index.agents[agent] = work
            for token, count in work.messages:
                index.messages[token] += count
            for token, count in work.timers:
                index.timers[token].append((agent, count))
            for token, count in work.dead_letters:
                index.dead_letters[token] += count

    def _work_of_agents(self, participant: str) -> dict[str, _AgentWork]:
        """Return the work of the agents outside sleeper files. Only records that have changed are decoded."""
        row = self._epoch.rows[participant]
        records = self._epoch.encoded(participant)
        found = {
            agent: work
            for agent, record in records.items()
            if (work := self._earlier.agents.get(agent)) is not None and work.record == record
            if not row.left or row.holds(agent)
        }
        changed = list(self._epoch.awake(participant, lambda agent, data: agent not in found and may_have_work(data)))
        lists = (chunks for agent in changed for chunks in (agent.mailbox, agent.timers, agent.letters))
        self._chunks.expect(ref for chunks in lists if chunks not in self._earlier.lists for ref in chunks)
        for agent in changed:
            found[agent.id] = _AgentWork(
                records[agent.id],
                messages=self._list(agent.mailbox, contents.decode_mailbox, agent.id),
                timers=self._list(agent.timers, _timer_messages, agent.id),
                dead_letters=self._list(agent.letters, _letter_messages, agent.id),
            )
        return found

    def _add_sleepers(self, participant: str) -> None:
        views = self._epoch.views(participant)
        self._index.sleepers.append(_FiledSleepers(self._epoch, participant, views))
        for view in views:
            key = view.ref.chunks
            index = self._index.files.get(key, self._earlier.files.get(key))
            if index is None:
                index = defaultdict(list)
                for agent in self._agents_with_timers(view):
                    for token, count in _by_task(_timer_messages(self._join(agent.timers), agent.id)):
                        index[token].append((agent.id, count))
            self._index.files[key] = index

    def _agents_with_timers(self, view: View) -> Iterator[AgentSnapshot]:
        for page, first_due in enumerate(view.file.dues):
            if first_due != NEVER:
                agents = [view.decode(agent, data) for agent, data in view.file.records(page).items()]
                self._chunks.expect(ref for agent in agents for ref in agent.timers)
                yield from (agent for agent in agents if agent.timers)

    def _list(self, chunks: _Chunks, decode: Callable[[bytes, str], list[Envelope]], agent: str) -> _Counts:
        if not chunks:
            return ()
        counts = self._earlier.lists.get(chunks)
        if counts is None:
            counts = _by_task(decode(self._join(chunks), agent))
        self._index.lists[chunks] = counts
        return counts

    def _join(self, chunks: _Chunks) -> bytes:
        return b"".join(map(self._chunks.read, chunks))


def _by_task(messages: Iterable[Envelope]) -> _Counts:
    return tuple(Counter(filter(None, map(task_of, messages))).items())


def _timer_messages(data: bytes, agent: str) -> list[Envelope]:
    return [message for _, message in contents.decode_timers(data, agent)]


def _letter_messages(data: bytes, agent: str) -> list[Envelope]:
    return [letter.message for letter in contents.decode_letters(data, agent)]
