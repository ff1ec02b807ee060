"""What fills a store: the stored bytes that each epoch, participant and agent names. No state is read."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Generic, TypeAlias, TypeVar

import msgspec

from protocol.epochs.packs import PackReader
from protocol.epochs.tombstones import is_forsaken
from protocol.epochs.walk import Named, walk_epoch
from protocol.errors import ObjectCorrupt, ObjectMissing, UnsupportedVersion
from protocol.history.names import segments_in
from protocol.offline.kept import CONTENT_PREFIXES, CachingReader, Progress, each_epoch, is_removed
from protocol.ports import ObjectStore

Piece: TypeAlias = tuple[str, str]
"""A key, and a chunk's digest or "" for the whole object."""
Name = TypeVar("Name", int, str)


class Share(msgspec.Struct, Generic[Name]):
    """The bytes that one epoch, participant or agent names."""

    name: Name
    bytes: int
    own_bytes: int
    """No other of its kind names them."""
    shared_bytes: int


class Usage(msgspec.Struct, kw_only=True):
    """The result of `measure_usage`. `bytes` is the sum of the four counts after it."""

    objects: int
    bytes: int
    named_bytes: int
    orphan_bytes: int
    """Objects that no epoch names."""
    history_bytes: int
    other_bytes: int
    """Indexes and unused chunks of packs, and the store's own records."""
    epochs: list[Share[int]]
    participants: list[Share[str]]
    agents: list[Share[str]]
    damaged: dict[int, str]
    """Epochs that could not be counted, and why."""


class _Tally(Generic[Name]):
    def __init__(self) -> None:
        self._totals: dict[Name, int] = {}
        self._own: Counter[Name] = Counter()
        self._owner: dict[Piece, Name | None] = {}

    def add(self, name: Name, pieces: Mapping[Piece, int]) -> None:
        self._totals[name] = sum(pieces.values())
        for piece, size in pieces.items():
            owner = self._owner.setdefault(piece, name)
            if owner == name:
                self._own[name] += size
            elif owner is not None:
                self._own[owner] -= size
                self._owner[piece] = None

    def shares(self) -> list[Share[Name]]:
        return [Share(name, total, self._own[name], total - self._own[name]) for name, total in self._totals.items()]


def measure_usage(store: ObjectStore, sizes: Mapping[str, int], *, only: int | None, progress: Progress) -> Usage:
    """Count bytes as they are stored, after compression.

    Args:
        store: Only read.
        sizes: Its listing: key -> bytes.
        only: Count participants and agents in this epoch; None: in all.
        progress: Called between epochs.

    Raises:
        StoreError: The store failed.
    """
    cached = CachingReader(store)
    indexes: dict[str, dict[str, int]] = {}

    def measured(each: Named) -> tuple[Piece, int]:
        if each.chunk is None:
            return (each.key, ""), sizes[each.key] if each.key in sizes else store.size(each.key)
        if each.key not in indexes:
            indexes[each.key] = {entry.digest: entry.stored for entry in PackReader.open(store, each.digest).entries}
        if each.chunk.digest not in indexes[each.key]:
            raise ObjectCorrupt("get", each.key, f"chunk {each.chunk.digest} is not in this pack")
        return (each.key, each.chunk.digest), indexes[each.key][each.chunk.digest]

    epochs = _Tally[int]()
    named: dict[Piece, int] = {}
    participants: defaultdict[str, dict[Piece, int]] = defaultdict(dict)
    agents: defaultdict[str, dict[Piece, int]] = defaultdict(dict)
    damaged = {}
    for epoch in each_epoch(sizes, progress):
        try:
            found = [(each, *measured(each)) for each in walk_epoch(cached, epoch)]
        except (ObjectMissing, ObjectCorrupt, UnsupportedVersion) as error:
            if not (is_removed(store, epoch) or is_forsaken(cached, epoch)):
                damaged[epoch] = str(error)
            continue
        pieces = {piece: size for _, piece, size in found}
        epochs.add(epoch, pieces)
        named.update(pieces)
        if only in {None, epoch}:
            for each, piece, size in found:
                participants[each.participant][piece] = agents[each.agent][piece] = size
    keys = {key for key, _ in named}
    total, used = sum(sizes.values()), sum(named.values())
    orphans = sum(size for key, size in sizes.items() if key.startswith(CONTENT_PREFIXES) and key not in keys)
    history = sum(each.size for each in segments_in(sizes.items()))
    return Usage(
        objects=len(sizes),
        bytes=total,
        named_bytes=used,
        orphan_bytes=orphans,
        history_bytes=history,
        other_bytes=total - used - orphans - history,
        epochs=epochs.shares()[::-1],
        participants=_largest_first(participants),
        agents=_largest_first(agents),
        damaged=damaged,
    )


def _largest_first(owners: Mapping[str, Mapping[Piece, int]]) -> list[Share[str]]:
    tally = _Tally[str]()
    for name, pieces in owners.items():
        if name:
            tally.add(name, pieces)
    return sorted(tally.shares(), key=lambda share: (-share.bytes, share.name))
