"""Values as trees of blobs that are named by their content, so a checkpoint costs only what is new in it.

A blob's first byte says what it is. ``v``: a value as LangGraph serializes it. ``L``: the refs of a list's items. ``D``:
those of a dict's keys and values, in turn. ``R``: a run of refs that stands in their place. A ref is ``#`` and a digest,
or a short ``v`` blob itself.
"""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

import marshal
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Any, Final

from langchain_core.messages import BaseMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from msgspec import msgpack

_RUN: Final = 16
"""Refs in one blob. An append writes one blob anew on each level of the tree."""
_INLINE_BYTES: Final = 32


def ref_of(data: bytes) -> bytes:
    """The name of these bytes."""
    return b"#" + blake2b(data, digest_size=15).digest()


def children(blob: bytes) -> list[bytes]:
    """The refs in a blob."""
    return [] if blob[:1] == b"v" else msgpack.decode(blob[1:])


def reach(refs: Iterable[bytes], blobs: Mapping[bytes, bytes]) -> tuple[dict[bytes, bytes], set[bytes]]:
    """The blobs that the refs lead to, each after its children, and the refs that `blobs` lacks."""
    found: dict[bytes, bytes] = {}
    missing: set[bytes] = set()

    def visit(refs: Iterable[bytes]) -> None:
        for ref in refs:
            if ref[:1] != b"#" or ref in found:
                continue
            if (blob := blobs.get(ref)) is None:
                missing.add(ref)
                continue
            if blob[:1] != b"v":
                visit(children(blob))
            found[ref] = blob

    visit(refs)
    return found, missing


class Values:
    """Turns values into refs and back. `new` gets the blobs that `known` lacks, each after its children."""

    def __init__(self, serde: SerializerProtocol, known: Mapping[bytes, bytes]) -> None:
        self._serde, self._known = serde, known
        self.new: dict[bytes, bytes] = {}

    def dump(self, value: Any) -> bytes:
        """A value as one blob."""
        kind, data = self._serde.dumps_typed(value)
        return b"v" + kind.encode() + b"\0" + data

    def keep(self, value: Any) -> bytes:
        """The ref of a value."""
        if type(value) is list and value and not isinstance(value[0], int | float):
            kind, refs = b"L", [self._item(item) for item in value]
        elif type(value) is dict and value and all(type(key) is str for key in value):
            kind, refs = b"D", [self.keep(each) for pair in value.items() for each in pair]
        else:
            return self._item(value)
        while len(refs) > _RUN:
            refs = [self._add(b"R" + msgpack.encode(refs[at : at + _RUN])) for at in range(0, len(refs), _RUN)]
        return self._add(kind + msgpack.encode(refs))

    def _item(self, value: Any) -> bytes:
        if isinstance(value, BaseMessage):
            # Much faster than to serialize an old message again. Its identity would not do: nodes change messages in place.
            try:
                ref = ref_of(marshal.dumps((str(type(value)), vars(value), value.__pydantic_extra__), 2))
            except ValueError:  # it holds more than plain data
                return self._add(self.dump(value))
            if ref not in self._known:
                self.new[ref] = self.dump(value)
            return ref
        blob = self.dump(value)
        return blob if len(blob) <= _INLINE_BYTES else self._add(blob)

    def _add(self, blob: bytes) -> bytes:
        if (ref := ref_of(blob)) not in self._known:
            self.new[ref] = blob
        return ref

    def load(self, ref: bytes) -> Any:
        """The value of a ref, or of what `dump` has returned."""
        blob = self._known[ref] if ref[:1] == b"#" else ref
        if blob[:1] == b"v":
            kind, _, data = blob[1:].partition(b"\0")
            return self._serde.loads_typed((kind.decode(), data))
        items = [self.load(each) for each in self._flat(blob)]
        return items if blob[:1] == b"L" else dict(zip(items[::2], items[1::2], strict=True))

    def _flat(self, blob: bytes) -> Iterator[bytes]:
        for ref in children(blob):
            child = self._known.get(ref, ref)
            yield from self._flat(child) if child[:1] == b"R" else (ref,)
