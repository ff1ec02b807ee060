"""Decides which blobs of workspaces an epoch writes, and puts them on new shelves (`protocol.epochs.shelves`). Pure.

A shelf of the last epoch is named again, unless half of its bytes are not needed any more, or it is one of many small ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from protocol.epochs.shelves import listed
from protocol.limits import KIB, MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from participant.snapshots.packing import Chunk, ChunkWriter
    from protocol.epochs.manifest import Shelf
    from protocol.epochs.shelves import Shelves
    from protocol.ids import Digest

T = TypeVar("T")

_CHUNK_BYTES: Final = 512 * KIB
_SHELF_CHUNKS: Final = 8
_BLOB_BYTES: Final = 40
"""What a blob takes in the index."""
_MERGED_AT: Final = 16
"""So many shelves of about one size become one, if each has less than a megabyte."""


def staying(old: Shelves, needed: Container[Digest]) -> list[Shelf]:
    """The shelves that the next epoch names again."""
    by_size: dict[int, list[Shelf]] = {}
    for shelf in old.shelves:
        size = sum(ref.bytes for ref in shelf.chunks)
        if 2 * sum(end - start for name, (_, start, end) in old.index(shelf).items() if name in needed) > size:
            by_size.setdefault(0 if size >= MIB else 1 + size.bit_length() // 4, []).append(shelf)
    kept = {shelf for level, alike in by_size.items() if not level or len(alike) < _MERGED_AT for shelf in alike}
    return [shelf for shelf in old.shelves if shelf in kept]


def shelve(blobs: Iterable[tuple[Digest, bytes]], writer: ChunkWriter) -> Iterator[list[Chunk]]:
    """Write blobs. Yields each shelf: its index, and then its other chunks."""
    chunks = _groups(blobs, lambda blob: len(blob[1]) + _BLOB_BYTES, _CHUNK_BYTES)
    written = ((listed(each), writer.put(b"".join(data for _, data in each), {})) for each in chunks)
    for shelf in _groups(written, lambda _: 1, _SHELF_CHUNKS):
        yield [writer.put(msgspec.msgpack.encode([index for index, _ in shelf]), {}), *(chunk for _, chunk in shelf)]


def _groups(items: Iterable[T], weight: Callable[[T], int], full: int) -> Iterator[list[T]]:
    group, size = [], 0
    for item in items:
        group.append(item)
        if (size := size + weight(item)) >= full:
            yield group
            group, size = [], 0
    if group:
        yield group
