"""Values as trees of blobs that are named by their content, so a checkpoint costs only what is new in it.

A blob's first byte says what it is. ``v``: a value as LangGraph serializes it. ``L``: the refs of a list's items. ``D``:
those of a dict's keys and values, in turn. ``R``: a run of refs that stands in their place. A ref is ``#`` and a digest,
or a short ``v`` blob itself. A ``v`` blob names its encoding, and after a tab it may say where the value has tuples.
"""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from blake3 import blake3
from langgraph.checkpoint.serde.base import SerializerProtocol
from msgspec import json, msgpack

from cleancut.langgraph.recent import MEMO, PLAIN_MESSAGES, Recent
from cleancut.langgraph.tuples import tuples_in, with_tuples

_RUN: Final = 16
"""Refs in one blob. An append writes one blob anew on each level of the tree."""
_INLINE_BYTES: Final = 32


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
        if (recent := self._recent) is None or len(value) <= _RUN or type(value[0]) not in PLAIN_MESSAGES:
            return self._tree(b"L", [*map(self._item, value)])
        if recent.ref not in self._known:
            recent.ref = b""
        recent.ref = self._tree(b"L", recent.save(value, self._item, self._runs))
        return recent.ref

    def _runs(self, refs: list[bytes]) -> list[bytes]:
        return [self._add(b"R" + msgpack.encode(refs[at : at + _RUN])) for at in range(0, len(refs), _RUN)]

    def _tree(self, kind: bytes, refs: list[bytes]) -> bytes:
        return self._tree(kind, self._runs(refs)) if len(refs) > _RUN else self._add(kind + msgpack.encode(refs))

    def _item(self, value: Any) -> bytes:
        if type(value) in PLAIN_MESSAGES and not value.__pydantic_extra__:
            fields, ref = MEMO.by_id.get(value.id) or (None, b"")
            try:
                if ref in self._known and fields == value.__dict__:
                    return ref
            except ValueError:  # it has got an array
                pass
        if len(blob := self.dump(value)) <= _INLINE_BYTES:
            return blob
        MEMO.note(value, ref := self._add(blob), len(blob))
        return ref

    def _add(self, blob: bytes) -> bytes:
        if (ref := ref_of(blob)) not in self._known:
            self.new[ref] = blob
        return ref

    def load(self, ref: bytes) -> Any:
        """The value of a ref, or of what `dump` has returned."""
        if (value := MEMO.message(ref)) is not None:
            return value
        if self._recent is not None and self._recent.ref == ref:
            return self._recent.load(self.load)
        blob = self._known[ref] if ref[:1] == b"#" else ref
        if blob[:1] == b"v":
            kind, tuples, data = parts_of(blob)
            value = self._serde.loads_typed((kind.decode(), data))
            if blob is not ref:
                MEMO.note(value, ref, len(blob))
            return with_tuples(value, json.decode(tuples)) if tuples and self._tuples else value
        # A graph walks its messages many times, which is faster if they lie together in memory. So all are decoded first.
        refs = self.items(ref)
        items = [None if each in MEMO.by_ref else self.load(each) for each in refs]
        for at, each in enumerate(refs):
            if items[at] is None or each in MEMO.by_ref:
                items[at] = self.load(each)
        return items if blob[:1] == b"L" else dict(zip(items[::2], items[1::2], strict=True))

    def items(self, ref: bytes) -> list[bytes]:
        """The refs of a list's items, or of a dict's keys and values. Any other value has none."""
        refs = children(self._known.get(ref, ref))
        while refs and self._known.get(refs[0], b"")[:1] == b"R":
            refs = [each for run in refs for each in children(self._known[run])]
        return refs
