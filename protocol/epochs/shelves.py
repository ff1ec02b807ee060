"""Reads the blobs of an agent's workspaces (`protocol.trees.nodes`) from the chunks of an epoch.

A reference for each blob would make the record of a large folder take megabytes. So many blobs share a chunk, and a few
chunks share an index: that is a `Shelf`. The index is a msgpack array that has for each chunk an array of ``[hash,
size]``.
"""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.epochs.digests import DIGEST_PREFIX, pack_key
from protocol.epochs.manifest import ChunkRef, Count, Shelf
from protocol.errors import ObjectCorrupt
from protocol.ids import Digest

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from protocol.epochs.packs import ChunkReader

_decode: Final = msgspec.msgpack.Decoder(list[list[tuple[bytes, Count]]]).decode
_CHUNKS_KEPT: Final = 24
"""A tree is read in about the order in which it was written, but from shelves of several epochs."""


def listed(blobs: Iterable[tuple[Digest, bytes]]) -> list[tuple[bytes, int]]:
    """Build the index for a concatenation of blobs."""
    return [(bytes.fromhex(name.removeprefix(DIGEST_PREFIX)), len(data)) for name, data in blobs]


def spans(index: Iterable[tuple[bytes, int]]) -> Iterator[tuple[Digest, int, int]]:
    """Each blob of such an index, with its start and its end."""
    start = 0
    for name, size in index:
        yield Digest(DIGEST_PREFIX + name.hex()), start, (start := start + size)


class Shelves:
    """Reads blobs from an agent's shelves. Methods block and raise `StoreError`. Not thread-safe.

    Args:
        reader: Reads chunks.
        shelves: One agent's shelves.
        before: An earlier reader whose cached indexes are reused.
    """

    def __init__(self, reader: ChunkReader, shelves: Sequence[Shelf], before: Shelves | None = None) -> None:
        self.shelves = shelves
        self._reader = reader
        self._chunk = lru_cache(_CHUNKS_KEPT)(reader.read)
        known = {} if before is None else before._indexes  # noqa: SLF001 - of this class
        self._indexes: dict[Shelf, dict[Digest, tuple[ChunkRef, int, int]]] = {
            shelf: known[shelf] for shelf in shelves if shelf in known
        }

    def index(self, shelf: Shelf) -> dict[Digest, tuple[ChunkRef, int, int]]:
        """The blobs of one shelf, each with its chunk, its start and its end."""
        if shelf not in self._indexes:
            try:
                chunks = list(zip(shelf.chunks, _decode(self._reader.read(shelf.index)), strict=True))
            except (ValueError, msgspec.MsgspecError) as error:
                raise ObjectCorrupt("get", pack_key(shelf.index.pack), f"invalid workspace index: {error}") from None
            self._indexes[shelf] = {
                name: (ref, start, end) for ref, blobs in chunks for name, start, end in spans(blobs)
            }
        return self._indexes[shelf]

    @cached_property
    def places(self) -> dict[Digest, tuple[ChunkRef, int, int]]:
        """The combined index of all shelves."""
        self._reader.expect(shelf.index for shelf in self.shelves if shelf not in self._indexes)
        return {name: place for shelf in self.shelves for name, place in self.index(shelf).items()}

    def get(self, name: Digest) -> bytes:
        """One blob."""
        if name not in self.places:
            raise ObjectCorrupt("get", name, "the epoch lacks this blob of a workspace")
        ref, start, end = self.places[name]
        return self._chunk(ref)[start:end]

    def free(self, reader: ChunkReader) -> None:
        """Drop the cached chunks and switch to a new reader."""
        self._reader, self._chunk = reader, lru_cache(_CHUNKS_KEPT)(reader.read)
