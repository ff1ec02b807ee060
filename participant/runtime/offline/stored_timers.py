"""Counts the timers of a stopped program's tasks: those of its last epoch, with the changes that were logged since."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from participant.agents.scheduling.timers import key_of, replaced
from protocol.envelope import Envelope, task_of
from protocol.epochs.stored import read_outline
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from protocol.offline.task_census import TaskCensus
    from protocol.ports import ObjectStore


class _Changes:
    """What has happened to one agent's timers since the epoch."""

    def __init__(self, *, was_forgotten: bool = False) -> None:
        self.was_forgotten = was_forgotten
        self.logged: list[Envelope] = []
        """New timers and cancellations, in order."""
        self.ended: set[bytes] = set()

    def applied_to(self, saved: list[Envelope]) -> list[Envelope]:
        """Return the timers that remain."""
        cancelled_keys, added = replaced((0, message, b"") for message in self.logged)
        kept = [] if self.was_forgotten else [message for message in saved if not cancelled_keys.get(key_of(message))]
        # A log may begin before the epoch, so a timer can be in both.
        by_id = {message.id: message for message in (*kept, *(message for _, message, _ in added))}
        return [message for message in by_id.values() if message.id not in self.ended]


class StoredTimers:
    """Collects the changes first. The epoch is read only by `count`, since most queries do not need it."""

    def __init__(self, store: ObjectStore, epoch: int) -> None:
        self._store = store
        self._epoch = epoch
        self._changes: defaultdict[str, _Changes] = defaultdict(_Changes)

    def change(self, agent: str, timers: Iterable[Envelope]) -> None:
        """Note the timers that a turn has set or cancelled."""
        self._changes[agent].logged += timers

    def end(self, agent: str, *message_ids: bytes) -> None:
        """Note messages that are not in a timer, or no longer."""
        self._changes[agent].ended.update(message_ids)

    def forget(self, agent: str) -> None:
        """Note that an agent was deleted with all its timers."""
        self._changes[agent] = _Changes(was_forgotten=True)

    def count(self, census: TaskCensus, tokens: Collection[str]) -> Counter[tuple[str, str]]:
        """Return the number of timers by task and agent. Blocks, and raises `StoreError`."""
        counts: Counter[tuple[str, str]] = Counter()
        saved: dict[str, list[Envelope]] = {}
        if self._epoch:
            outline = read_outline(self._store, self._epoch)
            reader = EpochReader(self._store, outline)
            for token, remaining in census.count(outline, tokens).items():
                for agent, count in remaining.timers.items():
                    if agent not in self._changes:
                        counts[token, agent] = count
                    elif agent not in saved:
                        saved[agent] = [message for _, message in reader.timers(agent)]
        for agent, changes in self._changes.items():
            tasks = map(task_of, changes.applied_to(saved.get(agent, [])))
            counts.update((task, agent) for task in tasks if task in tokens)
        return counts
