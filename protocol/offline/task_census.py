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
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from protocol.envelope import task_of
from protocol.epochs import contents
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import NEVER, find
from protocol.epochs.stored import StoredEpoch
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, Manifest
    from protocol.epochs.sleeper_files import View
    from protocol.ports import ObjectStore

_Chunks: TypeAlias = "tuple[ChunkRef, ...]"
_Counts: TypeAlias = tuple[tuple[str, int], ...]
"""Pairs of a task and the number of its messages in one stored list."""
_FileIndex: TypeAlias = dict[str, list[tuple[str, int]]]
"""Task -> the agents in one sleeper file that have timers of it, and how many."""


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
    """Counts the messages of tasks in successive epochs. What an epoch shares with the last one is not read again."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._lists: dict[_Chunks, _Counts] = {}
        self._files: dict[_Chunks, _FileIndex] = {}

    def count(self, outline: Manifest, tokens: Iterable[str]) -> dict[str, Remaining]:
        """Return what an epoch has of each of these tasks. Blocks, and raises `StoreError`."""
        scan = _Scan(self._store, outline, tokens, self._lists, self._files)
        scan.run()
        self._lists = scan.lists
        self._files = scan.files
        return scan.remaining


def all_timers(store: ObjectStore, outline: Manifest) -> Iterator[Envelope]:
    """Yield the messages of an epoch's timers and schedules, also of sleepers. Blocks, and raises `StoreError`."""
    return _Scan(store, outline, (), {}, {}).timers()


class _Scan:
    """One pass over an epoch. `lists` and `files` collect the cache for the next one."""

    def __init__(
        self,
        store: ObjectStore,
        outline: Manifest,
        tokens: Iterable[str],
        known_lists: dict[_Chunks, _Counts],
        known_files: dict[_Chunks, _FileIndex],
    ) -> None:
        self._epoch = StoredEpoch(store, outline, sleepers=False)
        self._reader = EpochReader(store, outline, samples=True)
        self._chunks = ChunkReader(store)
        self._known_lists = known_lists
        self._known_files = known_files
        self.lists: dict[_Chunks, _Counts] = {}
        self.files: dict[_Chunks, _FileIndex] = {}
        self.remaining = {token: Remaining() for token in tokens}

    def run(self) -> None:
        for name, row in self._epoch.rows.items():
            self._count_agents(list(self._epoch.unfiled(name)))
            self._count_sleepers(name)
            snapshot = self._epoch.without_sleepers(name)
            if snapshot.unrouted or snapshot.backlog:
                self._count_messages(self._reader.unrouted(name))
            # The snapshot of a participant that has left is from an earlier epoch, and its channels are gone.
            if not row.left:
                self._count_channels(name)

    def timers(self) -> Iterator[Envelope]:
        for name in self._epoch.rows:
            unfiled = [agent for agent in self._epoch.unfiled(name) if agent.timers]
            self._chunks.expect(ref for agent in unfiled for ref in agent.timers)
            views = self._epoch.views(name)
            is_current = self._current_record_test(name, views)
            filed = (agent for view in views for agent in self._agents_with_timers(view) if is_current(agent.id, view))
            for agent in chain(unfiled, filed):
                yield from _timer_messages(self._join(agent.timers), agent.id)

    def _count_channels(self, participant: str) -> None:
        for channel in self._epoch.without_sleepers(participant).incoming:
            if channel.messages:
                name = f"channel {channel.source}->{participant}"
                items = contents.decode_channel(self._join(channel.chunks), channel.items, name)
                self._count_messages(contents.messages_of(items, name))

    def _count_messages(self, messages: Iterable[Envelope]) -> None:
        for remaining, count in self._wanted(_by_task(messages)):
            remaining.messages += count

    def _count_agents(self, agents: Sequence[AgentSnapshot]) -> None:
        lists = (chunks for agent in agents for chunks in (agent.mailbox, agent.timers, agent.letters))
        self._chunks.expect(ref for chunks in lists if chunks not in self._known_lists for ref in chunks)
        for agent in agents:
            for remaining, count in self._wanted(self._list(agent.mailbox, contents.decode_mailbox, agent.id)):
                remaining.messages += count
            for remaining, count in self._wanted(self._list(agent.timers, _timer_messages, agent.id)):
                remaining.timers[agent.id] = count
            for remaining, count in self._wanted(self._list(agent.letters, _letter_messages, agent.id)):
                remaining.dead_letters += count

    def _current_record_test(self, participant: str, views: tuple[View, ...]) -> Callable[[str, View], bool]:
        """Return a test for whether an agent's record in one of these very `views` is its latest one."""
        row = self._epoch.rows[participant]
        unfiled = {agent.id for agent in self._epoch.without_sleepers(participant).agents}

        def is_current(agent: str, view: View) -> bool:
            if agent in unfiled or (row.left and not row.holds(agent)):
                return False
            newest = find(views, agent)
            return newest is not None and newest.view is view

        return is_current

    def _count_sleepers(self, participant: str) -> None:
        """Count the suspended turns and the timers in sleeper files. An agent with other work is in none."""
        views = self._epoch.views(participant)
        if not views:
            return
        unfiled = {agent.id for agent in self._epoch.without_sleepers(participant).agents}
        is_current = self._current_record_test(participant, views)
        indexes = [(view, self._timer_index(view)) for view in views]
        has_turns = any(view.file.has_turns for view in views)
        for token, remaining in self.remaining.items():
            for view, index in indexes:
                remaining.timers.update(entry for entry in index.get(token, ()) if is_current(entry[0], view))
            if has_turns:
                turns = {entry.agent: entry.turn for entry in self._epoch.sleeping(participant, token)}
                for agent in turns.keys() - unfiled:
                    remaining.messages += sum(task_of(message) == token for message in turns[agent].messages)

    def _timer_index(self, view: View) -> _FileIndex:
        key = view.ref.chunks
        index = self.files.get(key, self._known_files.get(key))
        if index is None:
            index = defaultdict(list)
            for agent in self._agents_with_timers(view):
                for token, count in _by_task(_timer_messages(self._join(agent.timers), agent.id)):
                    index[token].append((agent.id, count))
        self.files[key] = index
        return index

    def _agents_with_timers(self, view: View) -> Iterator[AgentSnapshot]:
        for page, first_due in enumerate(view.file.dues):
            if first_due != NEVER:
                agents = [view.decode(agent, data) for agent, data in view.file.records(page).items()]
                self._chunks.expect(ref for agent in agents for ref in agent.timers)
                yield from (agent for agent in agents if agent.timers)

    def _list(self, chunks: _Chunks, decode: Callable[[bytes, str], list[Envelope]], agent: str) -> _Counts:
        if not chunks:
            return ()
        counts = self._known_lists.get(chunks)
        if counts is None:
            counts = _by_task(decode(self._join(chunks), agent))
        self.lists[chunks] = counts
        return counts

    def _wanted(self, counts: _Counts) -> list[tuple[Remaining, int]]:
        return [(self.remaining[token], count) for token, count in counts if token in self.remaining]

    def _join(self, chunks: _Chunks) -> bytes:
        return b"".join(map(self._chunks.read, chunks))


def _by_task(messages: Iterable[Envelope]) -> _Counts:
    return tuple(Counter(filter(None, map(task_of, messages))).items())


def _timer_messages(data: bytes, agent: str) -> list[Envelope]:
    return [message for _, message in contents.decode_timers(data, agent)]


def _letter_messages(data: bytes, agent: str) -> list[Envelope]:
    return [letter.message for letter in contents.decode_letters(data, agent)]
