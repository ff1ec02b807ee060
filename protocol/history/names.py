"""The keys of the history's segments. A key says which times its segment covers, so a listing tells what to read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from protocol.epochs.digests import HISTORY_PREFIX

TOMBSTONES: Final = f"{HISTORY_PREFIX}forgotten/"
"""It is listed before `TURNS`. So a listing that lacks a deleted tombstone also lacks what that has hidden."""
TURNS: Final = f"{HISTORY_PREFIX}turns/"
_KEY: Final = re.compile(rf"{HISTORY_PREFIX}(?:forgotten|turns)/(\d{{17}})-(\d{{17}})-([0-9a-f]{{64}})")


class Listed(NamedTuple):
    """A segment in a listing. They sort by their newest records."""

    last: int
    first: int
    key: str
    size: int


def key_of(prefix: str, first: int, last: int, hashed: str) -> str:
    """The key of a segment with records from `first` to `last`, whose bytes have this hash."""
    return f"{prefix}{last:017}-{first:017}-{hashed}"


def segments_in(sizes: Iterable[tuple[str, int]], prefix: str = HISTORY_PREFIX) -> list[Listed]:
    """The segments among keys with their sizes, the newest first. Files that people have put there are left out."""
    found = ((_KEY.fullmatch(key), size) for key, size in sizes if key.startswith(prefix))
    return sorted((Listed(int(key[1]), int(key[2]), key[0], size) for key, size in found if key), reverse=True)
