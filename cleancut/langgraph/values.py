"""Stores values as trees of content-addressed blobs, so that a checkpoint writes only what has changed.

A *ref* is ``#`` followed by a blob's digest, or a short ``v`` blob inline. A blob's first byte gives its type:

* ``v``: a value in LangGraph's serialization. The header has the encoding and, after a tab, the location of any tuples.
* ``L``: the refs of a list's items.
* ``D``: the refs of a dict's keys and values, alternating.
* ``R``: a *run*, which is an inner tree node that groups consecutive refs.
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
"""The tree's fan-out. An append rewrites one blob on each level."""
_INLINE_BYTES: Final = 32


def ref_of(data: bytes) -> bytes:
    """Return the content address of a blob."""
    return b"#" + blake3(data).digest(15)


def parts_of(blob: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a ``v`` blob into its encoding, its tuple layout and its data."""
    head, _, data = blob[1:].partition(b"\0")
    return *head.partition(b"\t")[::2], data


def children(blob: bytes) -> list[bytes]:
    """The refs in a blob."""
    return [] if blob[:1] == b"v" else msgpack.decode(blob[1:])


def reach(refs: Iterable[bytes], blobs: Mapping[bytes, bytes]) -> tuple[dict[bytes, bytes], set[bytes]]:
    """Return the blobs reachable from `refs`, children first, and the refs that are missing from `blobs`."""
    reachable: dict[bytes, bytes] = {}
    missing: set[bytes] = set()
    _visit(refs, blobs, reachable, missing)
    return reachable, missing


def _visit(
    refs: Iterable[bytes], blobs: Mapping[bytes, bytes], reachable: dict[bytes, bytes], missing: set[bytes]
) -> None:
    for ref in refs:
        if ref[:1] != b"#" or ref in reachable:
            continue
        if (blob := blobs.get(ref)) is None:
            missing.add(ref)
            continue
        if blob[:1] != b"v":
            _visit(children(blob), blobs, reachable, missing)
        reachable[ref] = blob


class Values:
    """Converts values to refs and back. Blobs that are not in `known` are collected in `new`, children first.

    With ``tuples=False``, tuples are loaded as lists, as by any other checkpointer.
    """

    def __init__(
        self,
        serde: SerializerProtocol,
        known: Mapping[bytes, bytes],
        recent: Recent | None = None,
        *,
        tuples: bool = True,
    ) -> None:
        self._serde = serde
        self._known = known
        self._recent = recent
        self._tuples = tuples
        self.new: dict[bytes, bytes] = {}

    def dump(self, value: Any) -> bytes:
        """Serialize a value as a single blob."""
        kind, data = self._serde.dumps_typed(value)
        layout = self._tuples and kind.startswith("msgpack") and tuples_in(value)
        return b"v" + kind.encode() + (b"\t" + json.encode(layout) if layout else b"") + b"\0" + data

    def keep(self, value: Any) -> bytes:
        """Store a value as a tree, and return its ref."""
        if type(value) is dict and value and all(type(key) is str for key in value):
            return self._tree(b"D", [self.keep(item) for pair in value.items() for item in pair])
        if type(value) is not list or not value or isinstance(value[0], int | float):
            return self._item(value)
        if (recent := self._recent) is None or len(value) <= _RUN or type(value[0]) not in PLAIN_MESSAGES:
            return self._tree(b"L", [*map(self._item, value)])
        if recent.ref not in self._known:
            recent.ref = b""
        recent.ref = self._tree(b"L", recent.save(value, self._item, self._runs))
        return recent.ref

    def _runs(self, refs: list[bytes]) -> list[bytes]:
        return [self._add(b"R" + msgpack.encode(refs[start : start + _RUN])) for start in range(0, len(refs), _RUN)]

    def _tree(self, kind: bytes, refs: list[bytes]) -> bytes:
        return self._tree(kind, self._runs(refs)) if len(refs) > _RUN else self._add(kind + msgpack.encode(refs))

    def _item(self, value: Any) -> bytes:
        if type(value) in PLAIN_MESSAGES and not value.__pydantic_extra__:
            fields, ref = MEMO.by_id.get(value.id) or (None, b"")
            try:
                if ref in self._known and fields == value.__dict__:
                    return ref
            except ValueError:  # it contains an array, whose comparison is ambiguous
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
        # Decode first and build the messages afterwards, so that they are adjacent in memory. Graphs scan them often.
        refs = self.items(ref)
        items = [None if child in MEMO.by_ref else self.load(child) for child in refs]
        for index, child in enumerate(refs):
            if items[index] is None or child in MEMO.by_ref:
                items[index] = self.load(child)
        return items if blob[:1] == b"L" else dict(zip(items[::2], items[1::2], strict=True))

    def items(self, ref: bytes) -> list[bytes]:
        """The refs of a list's items, or of a dict's keys and values. Any other value has none."""
        refs = children(self._known.get(ref, ref))
        while refs and self._known.get(refs[0], b"")[:1] == b"R":
            refs = [child for run in refs for child in children(self._known[run])]
        return refs
