"""Values as trees of blobs that are named by their content, so a checkpoint costs only what is new in it.

A blob's first byte says what it is. ``v``: a value as LangGraph serializes it. ``L``: the refs of a list's items. ``D``:
those of a dict's keys and values, in turn. ``R``: a run of refs that stands in their place. A ref is ``#`` and a digest,
or a short ``v`` blob itself. A ``v`` blob names its encoding, and after a tab it may say where the value has tuples.
"""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

import marshal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import NoneType
from typing import Any, Final

from blake3 import blake3
from langchain_core.messages import AIMessage, HumanMessage, SystemMessage, ToolMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from msgspec import json, msgpack

from cleancut.langgraph.tuples import tuples_in, with_tuples

_RUN: Final = 16
"""Refs in one blob. An append writes one blob anew on each level of the tree."""
_INLINE_BYTES: Final = 32
_MESSAGES: Final = {cls: set(cls.model_fields) for cls in (AIMessage, HumanMessage, SystemMessage, ToolMessage)}
"""With their fields. A message that was loaded has set them all, so all such messages share that set."""
_EMPTY: Final[dict[type, object]] = {dict: {}, list: []}
_MEMO_BYTES: Final = 64 << 20


class _Memo:
    """The fields of messages that were saved or loaded lately. Comparing and copying them is faster than serializing.

    The objects themselves are not kept, because nodes change messages in place.
    """

    def __init__(self) -> None:
        self.by_id: dict[str | None, tuple[dict[str, Any], bytes]] = {}
        self.by_ref: dict[bytes, tuple[Any, dict[str, Any], tuple[tuple[str, Any], ...], bytes]] = {}
        self._shapes: dict[Any, Any] = {}
        self.size = 0

    def note(self, message: Any, ref: bytes, size: int) -> None:
        if type(message) not in _MESSAGES or message.__pydantic_extra__:
            return
        parts = {key: each for key, each in vars(message).items() if type(each) not in {str, NoneType}}
        empty = tuple((key, type(each)) for key, each in parts.items() if type(each) in _EMPTY and not each)
        for key, _ in empty:
            del parts[key]
        try:
            nested = marshal.dumps(parts) if parts else b""
            fields = vars(message) | {key: _EMPTY[cls] for key, cls in empty}
            fields.update(marshal.loads(nested) if nested else ())  # noqa: S302 - made just above
            if fields != vars(message):
                return
        except ValueError:  # it holds more than plain data
            return
        if self.size > _MEMO_BYTES:
            self.by_id, self.by_ref, self.size = {}, {}, 0
        self.by_id[message.id] = fields, ref
        self.by_ref[ref] = type(message), fields, self._shapes.setdefault(empty, empty), nested
        self.size += size + 1024

    def message(self, ref: bytes) -> Any:
        if (found := self.by_ref.get(ref)) is None:
            return None
        cls, fields, empty, nested = found
        fields = fields | marshal.loads(nested) if nested else fields.copy()  # noqa: S302 - made in `note`
        for key, make in empty:
            fields[key] = make()
        made, put = cls.__new__(cls), object.__setattr__
        put(made, "__dict__", fields)
        put(made, "__pydantic_fields_set__", _MESSAGES[cls])
        put(made, "__pydantic_extra__", {})
        put(made, "__pydantic_private__", None)
        return made


_MEMO: Final = _Memo()


class Recent:
    """The long list of messages that one thread has saved last. Its next run gets these objects, if nobody has changed them."""

    def __init__(self) -> None:
        self.untouched = False
        """No code of the program has run since they were found unchanged."""
        self.clear()

    def clear(self) -> None:
        """Forget the list."""
        self.ref = b""
        self.messages: list[Any] = []
        self.refs: list[bytes] = []
        self.runs: list[bytes] = []
        """The lowest level of its tree."""
        self._by_id: dict[str, Any] = {}
        self._fields: list[Any] = []
        self._extras: list[Any] = []

    def add(self, message: Any, ref: bytes) -> None:
        """The list has grown."""
        self.messages.append(message)
        self.refs.append(ref)
        self._fields.append(_MEMO.by_ref.get(ref, (None, None))[1])
        self._extras.append(getattr(message, "__pydantic_extra__", None))
        self._by_id.update(self.by_id([message]))

    def by_id(self, messages: list[Any]) -> Mapping[str, Any]:
        """Those that have an id. For this list, none is looked at."""
        with suppress(ValueError):  # a message has got an array
            if len(messages) > _RUN and messages == self.messages:
                return self._by_id
        return {each.id: each for each in messages if getattr(each, "id", None)}

    def begins(self, messages: list[Any]) -> bool:
        """Whether they begin with this list as it was saved. All loops here run in C."""
        with suppress(ValueError, TypeError):  # a message has got an array, or an item is no message
            if messages[: len(self.messages)] == self.messages:
                return self.untouched or ([*map(vars, self.messages)] == self._fields and not any(self._extras))
        return False


def ref_of(data: bytes) -> bytes:
    """The name of these bytes."""
    return b"#" + blake3(data).digest(15)


def parts_of(blob: bytes) -> tuple[bytes, bytes, bytes]:
    """Of a ``v`` blob: its encoding, where it has tuples, and its data."""
    head, _, data = blob[1:].partition(b"\0")
    return *head.partition(b"\t")[::2], data


def children(blob: bytes) -> list[bytes]:
    """The refs in a blob."""
    return [] if blob[:1] == b"v" else msgpack.decode(blob[1:])


def reach(refs: Iterable[bytes], blobs: Mapping[bytes, bytes]) -> tuple[dict[bytes, bytes], set[bytes]]:
    """The blobs that the refs lead to, each after its children, and the refs that `blobs` lacks."""
    found: dict[bytes, bytes] = {}
    missing: set[bytes] = set()
    _visit(refs, blobs, found, missing)
    return found, missing


def _visit(refs: Iterable[bytes], blobs: Mapping[bytes, bytes], found: dict[bytes, bytes], missing: set[bytes]) -> None:
    for ref in refs:
        if ref[:1] != b"#" or ref in found:
            continue
        if (blob := blobs.get(ref)) is None:
            missing.add(ref)
            continue
        if blob[:1] != b"v":
            _visit(children(blob), blobs, found, missing)
        found[ref] = blob


class Values:
    """Turns values into refs and back. `new` gets the blobs that `known` lacks, each after its children.

    Without `tuples`, those come back as lists, as from any other checkpointer.
    """

    def __init__(
        self,
        serde: SerializerProtocol,
        known: Mapping[bytes, bytes],
        recent: Recent | None = None,
        *,
        tuples: bool = True,
    ) -> None:
        self._serde, self._known, self._recent = serde, known, recent
        self._tuples = tuples
        self.new: dict[bytes, bytes] = {}

    def dump(self, value: Any) -> bytes:
        """A value as one blob."""
        kind, data = self._serde.dumps_typed(value)
        found = self._tuples and kind.startswith("msgpack") and tuples_in(value)
        return b"v" + kind.encode() + (b"\t" + json.encode(found) if found else b"") + b"\0" + data

    def keep(self, value: Any) -> bytes:
        """The ref of a value."""
        if type(value) is dict and value and all(type(key) is str for key in value):
            return self._tree(b"D", [self.keep(each) for pair in value.items() for each in pair])
        if type(value) is not list or not value or isinstance(value[0], int | float):
            return self._item(value)
        if (recent := self._recent) is None or len(value) <= _RUN or type(value[0]) not in _MESSAGES:
            return self._tree(b"L", [*map(self._item, value)])
        if not (recent.ref in self._known and recent.begins(value)):
            recent.clear()
        recent.ref, full = b"", len(recent.refs) // _RUN
        for each in value[len(recent.refs) :]:
            recent.add(each, self._item(each))
        recent.runs[full:] = self._runs(recent.refs[full * _RUN :])
        recent.ref = self._tree(b"L", recent.runs)
        return recent.ref

    def _runs(self, refs: list[bytes]) -> list[bytes]:
        return [self._add(b"R" + msgpack.encode(refs[at : at + _RUN])) for at in range(0, len(refs), _RUN)]

    def _tree(self, kind: bytes, refs: list[bytes]) -> bytes:
        return self._tree(kind, self._runs(refs)) if len(refs) > _RUN else self._add(kind + msgpack.encode(refs))

    def _item(self, value: Any) -> bytes:
        if type(value) in _MESSAGES and not value.__pydantic_extra__:
            fields, ref = _MEMO.by_id.get(value.id) or (None, b"")
            try:
                if ref in self._known and fields == value.__dict__:
                    return ref
            except ValueError:  # it has got an array
                pass
        if len(blob := self.dump(value)) <= _INLINE_BYTES:
            return blob
        _MEMO.note(value, ref := self._add(blob), len(blob))
        return ref

    def _add(self, blob: bytes) -> bytes:
        if (ref := ref_of(blob)) not in self._known:
            self.new[ref] = blob
        return ref

    def load(self, ref: bytes) -> Any:
        """The value of a ref, or of what `dump` has returned."""
        if (value := _MEMO.message(ref)) is not None:
            return value
        if (recent := self._recent) is not None and recent.ref == ref and recent.begins(recent.messages):
            return [*recent.messages]
        blob = self._known[ref] if ref[:1] == b"#" else ref
        if blob[:1] == b"v":
            kind, tuples, data = parts_of(blob)
            value = self._serde.loads_typed((kind.decode(), data))
            if blob is not ref:
                _MEMO.note(value, ref, len(blob))
            return with_tuples(value, json.decode(tuples)) if tuples and self._tuples else value
        items = [self.load(each) for each in self.items(ref)]
        return items if blob[:1] == b"L" else dict(zip(items[::2], items[1::2], strict=True))

    def items(self, ref: bytes) -> list[bytes]:
        """The refs of a list's items, or of a dict's keys and values. Any other value has none."""
        refs = children(self._known.get(ref, ref))
        while refs and self._known.get(refs[0], b"")[:1] == b"R":
            refs = [each for run in refs for each in children(self._known[run])]
        return refs
