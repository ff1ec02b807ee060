"""Chooses the expired history records that the task list still needs, because their tasks are open. No I/O.

An epoch decides which tasks are open, so a lost record cannot keep another one forever. Of such a task, these turns
stay: the first at each kind, which has its input and labels, and those whose messages are still pending.

Of each such turn, three records stay: the first, the latest with a status, and the last. The last one has the turn's
state, so a turn that has ended never looks open again. Their payloads expire like all others.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from protocol.envelope import starts_task
from protocol.history.records import FILES, NOTES, Turn, note_of
from protocol.history.summaries import DONE, state_of, turn_key


class OpenWork(NamedTuple):
    """The unhandled messages, timers and dead letters of an epoch."""

    tasks: set[str]
    """Their tasks' tokens."""
    messages: set[bytes]
    """Their ids."""


class KeptRecords:
    """Makes the choice in two passes: give all expired records to `survey`, and then to `collect`, in any order."""

    def __init__(self, work: OpenWork) -> None:
        self._work = work
        self._firsts: dict[tuple[str, str], tuple[bool, int, int]] = {}
        """Task and kind -> the `_rank` of its first record."""
        self._needed: set[int] = set()
        """The keys of the other turns that stay."""
        self._by_turn: dict[int, list[Turn]] = {}

    def survey(self, records: Iterable[Turn]) -> None:
        """Find the turns that stay."""
        for record in filter(self._is_of_open_task, records):
            rank = _rank(record)
            self._firsts[_place(record)] = min(rank, self._firsts.get(_place(record), rank))
            is_unfinished = record.message.id in self._work.messages and state_of(record) != DONE
            has_task_status = bool(record.status) and starts_task(record.message)
            if is_unfinished or has_task_status:
                self._needed.add(turn_key(record))

    def collect(self, records: Iterable[Turn]) -> None:
        """Take the records of those turns."""
        for record in filter(self._is_of_open_task, records):
            key = turn_key(record)
            _, _, first_key = self._firsts.get(_place(record), _rank(record))
            if key == first_key or key in self._needed:
                self._by_turn[key] = _essential([*self._by_turn.get(key, ()), _without_payloads(record)])

    def records(self) -> list[Turn]:
        """Return the result, oldest first."""
        return sorted(chain.from_iterable(self._by_turn.values()), key=lambda record: record.number)

    def _is_of_open_task(self, record: Turn) -> bool:
        return record.message.origin in self._work.tasks and record.outcome != FILES


def _place(record: Turn) -> tuple[str, str]:
    return record.message.origin, record.message.target.partition("/")[0]


def _rank(record: Turn) -> tuple[bool, int, int]:
    """The input sorts first, although the agents that it calls finish before it."""
    return not starts_task(record.message), record.number, turn_key(record)


def _essential(records: list[Turn]) -> list[Turn]:
    """Reduce the records of one turn."""
    records.sort(key=lambda record: record.order)
    with_status = [record for record in records if record.status]
    return list({record.order: record for record in (records[0], *with_status[-1:], records[-1])}.values())


def _without_payloads(record: Turn) -> Turn:
    if record.outcome in NOTES:
        return record  # it has only what the list shows
    # The count tells readers that the task may have reached other agents.
    left_out = record.left_out + len(record.steps) + len(record.sends) + len(record.timers) + len(record.outputs)
    bare = note_of(record, record.outcome, record.number, steps=[])
    return replace(bare, sends=[], timers=[], outputs=[], left_out=left_out)
