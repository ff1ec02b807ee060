"""Finds a chunk in a pack's index without decoding the other entries. No I/O.

An index has up to 8,192 entries, and decoding all of them takes as long as waking fifty agents. So the entries stay
encoded, and a search scans a column with the first byte of each digest. `protocol.epochs.packs` defines the format.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from protocol.epochs.digests import DIGEST_PREFIX
from protocol.ids import Digest

ENTRY: Final = struct.Struct(">32sQIIB")
STORED: Final = 0
ZSTD: Final = 1

_HINT: Final = struct.Struct(">4xII")
_HINT_COLUMNS: Final = (0, 1, 2, 3, 36, 37, 38, 39, 40, 41, 42, 43)
"""The bytes of an entry that a hint keeps: the start of the digest, the low half of the offset, and the stored size."""
_HINT_DIGEST_BYTES: Final = 4


class PackEntry(NamedTuple):
    """A chunk's location in a pack."""

    digest: Digest
    """Digest of the uncompressed bytes."""
    offset: int
    stored: int
    """Bytes in the pack."""
    bytes: int
    """Uncompressed."""
    method: int


class _Rows:
    """Unsorted rows of equal size, each of which starts with a digest."""

    __slots__ = ("_first_bytes", "_next", "_row_bytes", "_rows")

    def __init__(self, rows: bytes, row_bytes: int) -> None:
        self._rows = rows
        self._row_bytes = row_bytes
        self._first_bytes = rows[::row_bytes]
        self._next = 0
        """The row after the last match. It is tried first, because chunks are mostly read in the order of writing."""

    def __len__(self) -> int:
        return len(self._first_bytes)

    def _find(self, start: bytes) -> int | None:
        """Return the offset of a row that begins with these bytes."""
        rows = self._rows
        row_bytes = self._row_bytes
        row = self._next
        if not rows.startswith(start, row * row_bytes):
            find = self._first_bytes.find
            first = start[0]
            row = find(first)
            while row >= 0 and not rows.startswith(start, row * row_bytes):
                row = find(first, row + 1)
        if row < 0:
            return None
        self._next = row + 1
        return row * row_bytes


class PackIndex(_Rows):
    """The encoded index of a pack. Its entries are returned as they are stored, and may point anywhere."""

    __slots__ = ()

    def __init__(self, index: bytes) -> None:
        super().__init__(index, ENTRY.size)

    def get(self, name: str) -> PackEntry | None:
        raw = _raw_digest(name)
        at = None if raw is None else self._find(raw)
        return None if at is None else PackEntry(Digest(name), *ENTRY.unpack_from(self._rows, at)[1:])

    def __iter__(self) -> Iterator[PackEntry]:
        for raw, offset, stored, size, method in ENTRY.iter_unpack(self._rows):
            yield PackEntry(Digest(DIGEST_PREFIX + raw.hex()), offset, stored, size, method)

    def total_bytes(self) -> int:
        """The uncompressed size of all chunks."""
        return sum([size for _, _, _, size, _ in ENTRY.iter_unpack(self._rows)])

    def bytes_of(self, raw_digests: Container[bytes]) -> int:
        """The uncompressed size of those of these chunks that the pack has."""
        return sum([size for raw, _, _, size, _ in ENTRY.iter_unpack(self._rows) if raw in raw_digests])

    def hints(self) -> PackHints:
        rows = bytearray(_HINT.size * len(self))
        for column, source in enumerate(_HINT_COLUMNS):
            rows[column :: _HINT.size] = self._rows[source :: ENTRY.size]
        return PackHints(bytes(rows))


class PackHints(_Rows):
    """An index in a quarter of its size. Two digests may share a hint, so a chunk that was read must be verified."""

    __slots__ = ()

    def __init__(self, rows: bytes) -> None:
        super().__init__(rows, _HINT.size)

    @property
    def size_bytes(self) -> int:
        return len(self._rows) + len(self._first_bytes)

    def guess(self, name: str, size: int) -> PackEntry | None:
        """Return the probable entry of the chunk with this digest and uncompressed size."""
        raw = _raw_digest(name)
        at = None if raw is None else self._find(raw[:_HINT_DIGEST_BYTES])
        if at is None:
            return None
        offset, stored = _HINT.unpack_from(self._rows, at)
        if stored > size:
            return None  # a chunk is compressed only if that makes it smaller
        return PackEntry(Digest(name), offset, stored, size, STORED if stored == size else ZSTD)


def _raw_digest(name: str) -> bytes | None:
    try:
        raw = bytes.fromhex(name[len(DIGEST_PREFIX) :])
    except ValueError:
        return None
    return raw if len(raw) == 32 and name.startswith(DIGEST_PREFIX) else None
