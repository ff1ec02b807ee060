"""Finds the changes that code has made in place to a graph's values, and repeats or reverts them. No I/O.

A `Snapshot` keeps a shallow copy of each list, dict, dataclass and model. Members that are still the same object
compare without running any code, so an unchanged state costs no serialization. Any other mutable value, such as a set
or an array, is *opaque*: it is compared by its serialized form, and an edit replaces it as a whole.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from operator import is_
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel

from cleancut.langgraph.recent import Block, Recent
from cleancut.langgraph.values import ref_of

Path: TypeAlias = tuple[Any, ...]
"""The name of a channel, followed by keys, indexes and attribute names."""
MISSING: Final = object()
_SCALARS: Final = frozenset({str, int, float, bool, bytes, NoneType})
_EXTRA: Final = "__pydantic_extra__"
_SERIALIZER: Final = JsonPlusSerializer(pickle_fallback=True)
"""Its bytes are only compared. The graph's own serializer may encrypt, and then never gives the same bytes twice."""


class Edit(NamedTuple):
    """Sets or deletes the member at `path`, or replaces the items from `start` to `stop` of the list there."""

    action: Literal["set", "delete", "splice"]
    path: Path
    value: Any = None
    start: int = 0
    stop: int = 0
    replaced: Any = MISSING
    """What was there before. It is not recorded."""

    @property
    def only_inserts(self) -> bool:
        """Whether it adds items to a list without replacing any."""
        return self.action == "splice" and self.start == self.stop

    def inverse(self) -> Edit:
        """Return the edit that undoes this one."""
        if self.action == "splice":
            return Edit("splice", self.path, self.replaced, self.start, self.start + len(self.value))
        if self.replaced is MISSING:
            return Edit("delete", self.path)
        return Edit("set", self.path, self.replaced)


class Snapshot:
    """The contents of a graph's values at one moment. `recent` spares it the messages of a long conversation."""

    def __init__(self, values: Mapping[str, Any], recent: Recent) -> None:
        self._containers: list[Any] = []
        self._container_copies: list[Any] = []
        self._container_paths: list[Path] = []
        self._objects: list[Any] = []
        self._object_copies: list[dict[str, Any]] = []
        self._object_paths: list[Path] = []
        self._opaque: list[tuple[Path, Any, bytes]] = []
        self._blocks: list[tuple[str, int, Block]] = []
        self.lists: dict[str, list[Any]] = {}
        """The items that each channel with a list had."""
        for name, value in values.items():
            if isinstance(value, list):
                self._add_channel_list(name, value, recent)
            elif type(value) not in _SCALARS:
                self._add((name,), value, set())

    def _add_channel_list(self, name: str, value: list[Any], recent: Recent) -> None:
        self.lists[name] = items = self._copy_container((name,), value)
        seen = {id(value)}
        position = 0
        for start, block in recent.blocks_in(items):
            self._add_members((name,), enumerate(items[position:start], position), seen)
            self._blocks.append((name, start, block))
            position = start + len(block.messages)
        self._add_members((name,), enumerate(items[position:], position), seen)

    def _copy_container(self, path: Path, value: Any) -> Any:
        members = dict(value) if isinstance(value, dict) else list(value)
        self._containers.append(value)
        self._container_copies.append(members)
        self._container_paths.append(path)
        return members

    def _add_members(self, path: Path, members: Iterable[tuple[Any, Any]], seen: set[int]) -> None:
        for key, member in members:
            if type(member) not in _SCALARS and id(member) not in seen:
                self._add((*path, key), member, seen)

    def _add(self, path: Path, value: Any, seen: set[int]) -> None:
        seen.add(id(value))
        if isinstance(value, dict):
            self._add_members(path, self._copy_container(path, value).items(), seen)
        elif isinstance(value, list):
            items = self._copy_container(path, value)
            if not _SCALARS.issuperset(map(type, items)):
                self._add_members(path, enumerate(items), seen)
        elif _has_fields(value):
            fields = dict(vars(value))
            self._objects.append(value)
            self._object_copies.append(fields)
            self._object_paths.append(path)
            self._add_members(path, [*fields.items(), (_EXTRA, getattr(value, _EXTRA, None))], seen)
        elif not _is_immutable(value) and (digest := _digest(value)):
            self._opaque.append((path, value, digest))

    def edits(self) -> list[Edit]:
        """What has changed since. Inner edits come first, since their paths use the indexes from before a splice."""
        edits = [Edit("set", path, value, replaced=value) for path, value, old in self._opaque if _digest(value) != old]
        if not is_equal(self._containers, self._container_copies):
            for path, now, before in zip(self._container_paths, self._containers, self._container_copies, strict=True):
                if isinstance(now, dict):
                    edits += _dict_edits(path, before, dict(now))
                else:
                    edits += _list_edits(path, before, list(now))
        if not is_equal([*map(vars, self._objects)], self._object_copies):
            for path, now, before in zip(self._object_paths, self._objects, self._object_copies, strict=True):
                # A new attribute is no field, but something like a cached property.
                edits += _dict_edits(path, before, {key: vars(now)[key] for key in before if key in vars(now)})
        for name, start, block in self._blocks:
            if not block.is_unchanged():
                for index, (message, saved) in enumerate(zip(block.messages, block.saved, strict=True), start):
                    edits += _dict_edits((name, index), copy.deepcopy(saved), dict(vars(message)))
                    edits += _dict_edits((name, index, _EXTRA), {}, dict(getattr(message, _EXTRA)))
        return sorted(edits, key=lambda edit: -len(edit.path))


def _has_fields(value: object) -> bool:
    is_record = isinstance(value, BaseModel) or hasattr(type(value), "__dataclass_fields__")
    return is_record and hasattr(value, "__dict__")


def _is_immutable(value: Any) -> bool:
    """Whether a value hashes by its contents, as a date, a UUID or a tuple of scalars does."""
    cls: Any = type(value)
    if cls.__hash__ is object.__hash__:
        return False
    try:
        hash(value)
    except TypeError:
        return False
    return True


def _digest(value: object) -> bytes:
    """Empty for a value that no serializer can save, such as a client."""
    try:
        return ref_of(_SERIALIZER.dumps_typed(value)[1])
    except Exception:  # noqa: BLE001 - pickle runs the object's own code
        return b""


def is_equal(one: Any, other: Any) -> bool:
    """Like ``==``, but false if the comparison fails, as it does for arrays."""
    try:
        return one is other or bool(one == other)
    except Exception:  # noqa: BLE001 - any object's own code
        return False


def _dict_edits(path: Path, before: dict[Any, Any], now: dict[Any, Any]) -> Iterator[Edit]:
    for key, old in before.items():
        if key not in now:
            yield Edit("delete", (*path, key), replaced=old)
    for key, value in now.items():
        old = before.get(key, MISSING)
        if old is MISSING or not is_equal(old, value):
            yield Edit("set", (*path, key), value, replaced=old)


def _list_edits(path: Path, before: list[Any], now: list[Any]) -> Iterator[Edit]:
    if is_equal(before, now):
        return
    start = _common_length(before, now)
    tail = _common_length(before[start:][::-1], now[start:][::-1])
    stop = len(before) - tail
    yield Edit("splice", path, now[start : len(now) - tail], start, stop, before[start:stop])


def _common_length(one: list[Any], other: list[Any]) -> int:
    return [*map(is_, one, other, strict=False), False].index(False)


def apply(edits: Iterable[Edit], values: dict[str, Any]) -> None:
    """Make edits in place. A value that is opaque as a whole is replaced in `values`."""
    spliced: dict[int, Path] = {}
    for edit in edits:
        holder: Any = values
        for key in edit.path if edit.action == "splice" else edit.path[:-1]:
            holder = holder[key] if isinstance(holder, dict | list) else getattr(holder, key)
        if edit.action == "splice":
            # A list that two channels share has an edit for each of them.
            if spliced.setdefault(id(holder), edit.path) == edit.path:
                holder[edit.start : edit.stop] = edit.value
            continue
        members: Any = holder if isinstance(holder, dict | list) else vars(holder)
        if edit.action == "set":
            members[edit.path[-1]] = edit.value
        else:
            members.pop(edit.path[-1], None)


def without_repeated(recorded: Iterable[Edit], made: list[Edit]) -> Iterator[Edit]:
    """Leave out of recorded edits what has been `made` again. Where both change one place, the latter counts."""
    for edit in recorded:
        rivals = [rival for rival in made if rival.path == edit.path[: len(rival.path)]]
        if not all(rival.only_inserts for rival in rivals):
            continue
        if not edit.only_inserts:
            yield edit
            continue
        items = [*edit.value]
        for added in (item for rival in rivals if rival.path == edit.path for item in rival.value):
            index = next((index for index, item in enumerate(items) if is_equal(item, added)), None)
            if index is not None:
                del items[index]
        yield edit._replace(value=items)
