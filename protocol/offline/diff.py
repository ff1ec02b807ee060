"""Compares two epochs by agent and key. Agents and fields with identical chunks in both are not read.

A pending timer or message counts by its content. One that an equal one has replaced is no change, as when a
timer is set again.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_value
from protocol.epochs.layers import is_agent
from protocol.epochs.sleeper_files import View, entries
from protocol.errors import UnknownAgent
from protocol.offline.files import files_between, files_of
from protocol.offline.reader import EpochReader, shown
from protocol.offline.rows import entries_of, facts_of, lists_of, undelivered_messages, value_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from protocol.epochs.manifest import FieldRef
    from protocol.epochs.stored import StoredEpoch

ABSENT: Final = object()
_COUNTDOWNS: Final = frozenset({"in_ms", "left_ns", "left_ms"})
"""Remaining-time fields, which are ignored because they differ between any two epochs."""
_MESSAGE_LISTS: Final = frozenset({"mailbox", "timer", "in_flight", "unrouted"})
_NOT_CONTENT: Final = _COUNTDOWNS | {"id"}
_Item = tuple[str, dict[str, Any]]
_Difference = tuple[tuple[Any, ...], Any, Any]


class Change(NamedTuple):
    """One difference. What was added has `ABSENT` before, and what was removed has it after."""

    agent: str
    kind: str
    """As in `protocol.offline.rows.Row`."""
    path: tuple[Any, ...]
    """For state: the field, then keys and positions."""
    before: Any
    after: Any
    workspace: Callable[[], dict[str, Any]] | None = None
    """If the field is a workspace: reads how its files differ."""


def changes_between(old: EpochReader, new: EpochReader, only: Collection[str] = ()) -> Iterator[Change]:
    """All differences, or those of some agents, sorted by agent.

    Raises:
        UnknownAgent: One of `only` is in neither epoch.
        StoreError: As the readers do.
    """
    sides = _Side(old, undelivered_messages(old)), _Side(new, undelivered_messages(new))
    awaited = {agent for side in sides for agent in side.undelivered}
    if unknown := [agent for agent in only if agent not in awaited and not any(side.has(agent) for side in sides)]:
        raise UnknownAgent(f"neither epoch holds an agent {min(unknown)!a}")
    for agent in sorted(set(only) or awaited | _may_differ(old.stored, new.stored)):
        for difference in differences((), sides[0].facts(agent), sides[1].facts(agent)):
            yield Change(agent, "agent", *difference)
        yield from _agent_changes(agent, *sides)


def changes_of(old: EpochReader, new: EpochReader, agent: str) -> Iterator[Change]:
    """The differences in one agent's state and lists. No other agent is read, so messages in flight are left out."""
    sides = _Side(old, {}), _Side(new, {})
    if not any(side.has(agent) for side in sides):
        raise UnknownAgent(f"neither epoch holds an agent {agent!a}")
    return _agent_changes(agent, *sides)


def shown_change(change: Change) -> dict[str, Any]:
    """Format a change as JSON: ``change`` (added, removed or changed), plus the `Change` fields that are present."""
    if change.before is ABSENT:
        how = "added"
    elif change.after is ABSENT:
        how = "removed"
    else:
        how = "changed"
    parts = change._asdict() | {"workspace": change.workspace() if change.workspace else ABSENT}
    return {"change": how, **{name: shown(value) for name, value in parts.items() if value is not ABSENT}}


def _may_differ(old: StoredEpoch, new: StoredEpoch) -> set[str]:
    """Return the agents whose encoded record or place differs. No record is decoded."""
    agents: set[str] = set()
    for name in old.rows.keys() | new.rows.keys():
        rows = [epoch.rows.get(name) for epoch in (old, new)]
        if rows[0] == rows[1]:
            continue
        if all(row and not row.left for row in rows):
            shared = _shared_files(old.views(name), new.views(name))
            before, after = _records(old, name, shared), _records(new, name, shared)
            agents.update(agent for agent in before.keys() | after.keys() if before.get(agent) != after.get(agent))
        else:
            agents.update(*(_records(epoch, name, 0) for epoch in (old, new) if name in epoch.rows))
    return set(filter(is_agent, agents))


def _shared_files(old: tuple[View, ...], new: tuple[View, ...]) -> int:
    """Count the oldest sleeper files that both stacks have, for the same shards."""
    for number, (one, other) in enumerate(zip(old, new, strict=False)):
        if (one.ref.chunks, one.ref.shards) != (other.ref.chunks, other.ref.shards):
            return number
    return min(len(old), len(new))


def _records(epoch: StoredEpoch, participant: str, skipped_files: int) -> dict[str, bytes]:
    """Return a member's newest encoded records, without those in its oldest sleeper files."""
    filed = {entry.agent: entry.data for entry in entries(epoch.views(participant)[skipped_files:])}
    return {**filed, **epoch.encoded(participant)}


def _agent_changes(agent: str, old: _Side, new: _Side) -> Iterator[Change]:
    before = old.fields(agent)
    after = new.fields(agent)
    workspaces = {name for side in (old, new) if side.has(agent) for name in files_of(agent, side.reader).trees}
    for name in sorted({*before, *after} - {UNDO_FIELD}):
        workspace = partial(files_between, agent, name, old.reader, new.reader) if name in workspaces else None
        for difference in _field_changes(agent, name, (old.reader, before.get(name)), (new.reader, after.get(name))):
            yield Change(agent, "state", *difference, workspace)
    old_items = old.listed(agent)
    new_items = new.listed(agent)
    removed = [(key[0], item) for key, item in old_items.items() if key not in new_items]
    added = [(key[0], item) for key, item in new_items.items() if key not in old_items]
    yield from (Change(agent, kind, (), item, ABSENT) for kind, item in _without_equals(removed, added))
    yield from (Change(agent, kind, (), ABSENT, item) for kind, item in _without_equals(added, removed))


def _without_equals(items: list[_Item], others: list[_Item]) -> Iterator[_Item]:
    """Yield the items, except messages for which `others` has one with the same content in the same list."""

    def content(kind: str, item: dict[str, Any]) -> bytes:
        return msgspec.json.encode([kind, [value for name, value in item.items() if name not in _NOT_CONTENT]])

    available = Counter(content(kind, item) for kind, item in others if kind in _MESSAGE_LISTS)
    for kind, item in items:
        if kind in _MESSAGE_LISTS and available[key := content(kind, item)]:
            available[key] -= 1
        else:
            yield kind, item


class _Side:
    def __init__(self, reader: EpochReader, undelivered: dict[str, dict[str, list[dict[str, Any]]]]) -> None:
        self.reader = reader
        self.undelivered = undelivered
        self._absent = ""
        """The last agent that was not found. Searching for it again would read all layers."""

    def has(self, agent: str) -> bool:
        if agent != self._absent:
            try:
                self.reader.host_of(agent)
            except UnknownAgent:
                self._absent = agent
        return agent != self._absent

    def facts(self, agent: str) -> object:
        return facts_of(self.reader, agent) if self.has(agent) else ABSENT

    def fields(self, agent: str) -> dict[str, FieldRef]:
        return {field.name: field for field in self.reader.agent_snapshot(agent).fields} if self.has(agent) else {}

    def listed(self, agent: str) -> dict[tuple[str, bytes], dict[str, Any]]:
        lists = (lists_of(self.reader, agent) if self.has(agent) else {}) | self.undelivered.get(agent, {})
        return {
            (
                kind,
                msgspec.json.encode([value for name, value in document.items() if name not in _COUNTDOWNS]),
            ): document
            for kind, documents in lists.items()
            for document in documents
        }


def _field_changes(agent: str, name: str, *sides: tuple[EpochReader, FieldRef | None]) -> Iterator[_Difference]:
    (_, old), (_, new) = sides
    if old == new:
        return
    where = f"field {name} of {agent}"
    old_entries, new_entries = ({} if field is None else entries_of(reader, field, where) for reader, field in sides)
    for key in old_entries | new_entries:
        if old_entries.get(key) != new_entries.get(key):
            before = value_of(old, old_entries[key], where) if old is not None and key in old_entries else ABSENT
            after = value_of(new, new_entries[key], where) if new is not None and key in new_entries else ABSENT
            yield from differences((name, decode_value(key, where)) if key else (name,), before, after)


def differences(path: tuple[Any, ...], before: Any, after: Any) -> Iterator[_Difference]:  # noqa: ANN401 - plain data
    """Yield (path, before, after) for each position at which two plain values differ."""
    if type(before) is not type(after):
        yield path, before, after
    elif isinstance(before, dict):
        for key in before | after:
            yield from differences((*path, key), before.get(key, ABSENT), after.get(key, ABSENT))
    elif isinstance(before, list):
        # Strip the common suffix, so that one inserted or removed item is reported as one change.
        end = 0
        shorter = min(len(before), len(after))
        while end < shorter and _same(before[-1 - end], after[-1 - end]):
            end += 1
        pairs = zip_longest(before[: len(before) - end], after[: len(after) - end], fillvalue=ABSENT)
        for index, (old, new) in enumerate(pairs):
            yield from differences((*path, index), old, new)
    elif not _same(before, after):
        yield path, before, after


def _same(one: object, other: object) -> bool:
    # `==` alone takes True for 1, one instant in two zones for the same, and NaN for changed.
    if isinstance(one, list | dict):
        return not any(differences((), one, other))
    return one == other if isinstance(one, str | bytes | msgspec.msgpack.Ext) else repr(one) == repr(other)
