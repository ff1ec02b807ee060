"""Reads git's index file (``gitformat-index``, versions 2 to 4), without running git."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

GIT: Final = b".git"
_HEADER_BYTES: Final = 12
_STAT_BYTES: Final = 40
_HASH_SIZES: Final = (20, 32)
_EXTENDED: Final = 0x4000
_NAME_LENGTH: Final = 0x0FFF


class IndexEntry(NamedTuple):
    """A staged file, without the timestamps that ``git status`` refreshes."""

    path: bytes
    mode: bytes
    object_and_flags: bytes


def read_index(data: bytes) -> list[IndexEntry] | None:
    """The entries of an index file, or None if it cannot be parsed."""
    version = int.from_bytes(data[4:8])
    if data.startswith(b"DIRC") and version in {2, 3, 4}:
        # The file does not name its hash function. With the wrong one, the lengths of the paths do not match.
        for hash_size in _HASH_SIZES:
            with suppress(ValueError, IndexError):
                return _entries(data, version, hash_size)
    return None


def _entries(data: bytes, version: int, hash_size: int) -> list[IndexEntry]:
    entries = []
    start = _HEADER_BYTES
    path = b""
    for _ in range(int.from_bytes(data[8:_HEADER_BYTES])):
        position = start + _STAT_BYTES + hash_size + 2
        flags = int.from_bytes(data[position - 2 : position])
        if flags & _EXTENDED:
            position += 2
        object_and_flags = data[start + _STAT_BYTES : position]
        prefix = b""
        if version == 4:  # each path is stored as its difference from the previous one
            dropped, position = _varint(data, position)
            prefix = path[: len(path) - dropped]
        end = data.index(b"\0", position)
        path = prefix + data[position:end]
        if min(len(path), _NAME_LENGTH) != flags & _NAME_LENGTH:
            raise ValueError("wrong path length in the git index")
        entries.append(IndexEntry(path, data[start + 24 : start + 28], object_and_flags))
        padding = 1 if version == 4 else 8 - (end - start) % 8
        start = end + padding
    return entries


def _varint(data: bytes, start: int) -> tuple[int, int]:
    value = -1
    for position in range(start, start + 4):
        value = (value + 1) << 7 | data[position] & 0x7F
        if data[position] < 0x80:
            return value, position + 1
    raise ValueError("path too long in the git index")
