"""Store keys of history segments. A key contains its segment's time range, so a listing shows what to read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from protocol.epochs.digests import HISTORY_PREFIX

TOMBSTONES: Final = f"{HISTORY_PREFIX}forgotten/"
"""Sorts before `TURNS`, so a listing that misses a deleted tombstone also misses the records it was hiding."""
TURNS: Final = f"{HISTORY_PREFIX}turns/"
_KEY: Final = re.compile(rf"{HISTORY_PREFIX}(?:forgotten|turns)/(\d{{17}})-(\d{{17}})-([0-9a-f]{{64}})")


class ListedSegment(NamedTuple):
    """A segment in a listing. They sort by their newest records."""

    last: int
    first: int
    key: str
    size: int


def key_of(prefix: str, first: int, last: int, hashed: str) -> str:
    """The key of a segment with records from `first` to `last`, whose bytes have this hash."""
    return f"{prefix}{last:017}-{first:017}-{hashed}"


def segments_in(sizes: Iterable[tuple[str, int]], prefix: str = HISTORY_PREFIX) -> list[ListedSegment]:
    """Parse (key, size) pairs into segments, newest first. Unrelated files are ignored."""
    matches = ((_KEY.fullmatch(key), size) for key, size in sizes if key.startswith(prefix))
    return sorted((ListedSegment(int(key[1]), int(key[2]), key[0], size) for key, size in matches if key), reverse=True)
