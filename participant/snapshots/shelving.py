"""Decides which workspace blobs (file contents) an epoch must write, and groups them into shelves.

A *shelf* (`protocol.epochs.shelves`) is a few chunks of blobs plus an index. An existing shelf is reused unless half of
its bytes are no longer needed, or it is one of many small ones. By the same rule, an agent can reuse the shelves of
other agents with the same content.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.epochs.shelves import Shelves, listed
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import KIB, MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from participant.snapshots.packing import Chunk, ChunkWriter
    from protocol.epochs.manifest import Shelf
    from protocol.ids import Digest


_CHUNK_BYTES: Final = 512 * KIB
_SHELF_CHUNKS: Final = 8
_BLOB_BYTES: Final = 40
"""Size of a blob's index entry."""
_MERGED_AT: Final = 16
"""This many shelves of similar size are merged, if each is under a megabyte."""


def reusable_shelves(old: Shelves, needed: Container[Digest]) -> list[Shelf]:
    """Return the shelves that the next epoch reuses."""
    by_size: dict[int, list[Shelf]] = {}
    for shelf in old.shelves:
        size = sum(ref.bytes for ref in shelf.chunks)
        if 2 * sum(end - start for name, (_, start, end) in old.index(shelf).items() if name in needed) > size:
            by_size.setdefault(0 if size >= MIB else 1 + size.bit_length() // 4, []).append(shelf)
    kept = {shelf for level, alike in by_size.items() if not level or len(alike) < _MERGED_AT for shelf in alike}
    return [shelf for shelf in old.shelves if shelf in kept]


SHARED_BYTES_MIN: Final = 256 * KIB
"""Below this size, rewriting content is cheaper than searching other agents' shelves for it."""


class ShelfPool:
    """Shelves that any agent may reuse, because they are in the last committed epoch or were just written."""

    def __init__(self, known: Shelves) -> None:
        self._known = known
        self.shelves = list(known.shelves)

    def covering(self, missing: set[Digest], size_of: Callable[[Digest], int]) -> Iterator[tuple[Shelf, set[Digest]]]:
        """The shelves that mostly consist of `missing` blobs, each with those blobs."""
        missing_bytes = sum(map(size_of, missing))
        for shelf in reversed(self.shelves):
            if missing_bytes < SHARED_BYTES_MIN:
                return
            size = sum(ref.bytes for ref in shelf.chunks)
            if not SHARED_BYTES_MIN <= size < 2 * missing_bytes:
                continue
            try:
                names = missing.intersection(self._known.index(shelf))
            except ObjectCorrupt, ObjectMissing:
                continue
            useful = sum(map(size_of, names))
            if 2 * useful > size:
                missing = missing - names
                missing_bytes -= useful
                yield shelf, names


def shelve(blobs: Iterable[tuple[Digest, bytes]], writer: ChunkWriter) -> Iterator[list[Chunk]]:
    """Write blobs. Yields each shelf: its index, and then its other chunks."""
    chunks = _groups(blobs, lambda blob: len(blob[1]) + _BLOB_BYTES, _CHUNK_BYTES)
    written = ((listed(group), writer.put(b"".join(data for _, data in group), {})) for group in chunks)
    for shelf in _groups(written, lambda _: 1, _SHELF_CHUNKS):
        yield [writer.put(msgspec.msgpack.encode([index for index, _ in shelf]), {}), *(chunk for _, chunk in shelf)]


def _groups[T](items: Iterable[T], weight: Callable[[T], int], full: int) -> Iterator[list[T]]:
    group = []
    size = 0
    for item in items:
        group.append(item)
        if (size := size + weight(item)) >= full:
            yield group
            group = []
            size = 0
    if group:
        yield group
