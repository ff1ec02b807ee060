"""Store usage: the bytes referenced by each epoch, participant and agent. No agent state is read."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TypeAlias

import msgspec

from protocol.epochs.packs import PackReader
from protocol.epochs.tombstones import is_abandoned
from protocol.epochs.walk import ObjectRef, walk_epoch
from protocol.errors import ObjectCorrupt, ObjectMissing, UnsupportedVersion
from protocol.history.names import segments_in
from protocol.offline.retained_epochs import CONTENT_PREFIXES, CachingReader, Progress, each_epoch, is_removed
from protocol.ports import ObjectStore

Piece: TypeAlias = tuple[str, str]
"""A key, and a chunk's digest or "" for the whole object."""


class Share[Name: (int, str)](msgspec.Struct):
    """The bytes that one epoch, participant or agent references."""

    name: Name
    bytes: int
    own_bytes: int
    """Bytes that no other epoch, participant or agent (respectively) references."""
    shared_bytes: int


class Usage(msgspec.Struct, kw_only=True):
    """The result of `measure_usage`. `bytes` is the sum of the four counts after it."""

    objects: int
    bytes: int
    named_bytes: int
    orphan_bytes: int
    """Bytes of objects that no epoch references."""
    history_bytes: int
    other_bytes: int
    """Indexes and unused chunks of packs, and the store's own records."""
    audit_bytes: int
    """The part of `other_bytes` that holds the audit log."""
    key_bytes: int
    """The part of `named_bytes` that holds idempotency keys and replies."""
    epochs: list[Share[int]]
    participants: list[Share[str]]
    agents: list[Share[str]]
    damaged: dict[int, str]
    """Epochs that could not be counted, and why."""


class _Tally[Name: (int, str)]:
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
        sizes: The store's listing: key -> bytes.
        only: Count participants and agents in this epoch; None: in all.
        progress: Called between epochs.

    Raises:
        StoreError: The store failed.
    """
    cached = CachingReader(store)
    indexes: dict[str, dict[str, int]] = {}

    def measured(ref: ObjectRef) -> tuple[Piece, int]:
        if ref.chunk is None:
            return (ref.key, ""), sizes[ref.key] if ref.key in sizes else store.size(ref.key)
        if ref.key not in indexes:
            indexes[ref.key] = {entry.digest: entry.stored for entry in PackReader.open(store, ref.digest).entries}
        if ref.chunk.digest not in indexes[ref.key]:
            raise ObjectCorrupt("get", ref.key, f"chunk {ref.chunk.digest} is not in this pack")
        return (ref.key, ref.chunk.digest), indexes[ref.key][ref.chunk.digest]

    epochs = _Tally[int]()
    named: dict[Piece, int] = {}
    participants: defaultdict[str, dict[Piece, int]] = defaultdict(dict)
    agents: defaultdict[str, dict[Piece, int]] = defaultdict(dict)
    key_pieces: set[Piece] = set()
    damaged = {}
    for epoch in each_epoch(sizes, progress):
        try:
            refs = [(ref, *measured(ref)) for ref in walk_epoch(cached, epoch)]
        except (ObjectMissing, ObjectCorrupt, UnsupportedVersion) as error:
            if not (is_removed(store, epoch) or is_abandoned(cached, epoch)):
                damaged[epoch] = str(error)
            continue
        pieces = {piece: size for _, piece, size in refs}
        epochs.add(epoch, pieces)
        named.update(pieces)
        key_pieces.update(piece for ref, piece, _ in refs if ref.in_key_table)
        if only in {None, epoch}:
            for ref, piece, size in refs:
                participants[ref.participant][piece] = agents[ref.agent][piece] = size
    keys = {key for key, _ in named}
    total = sum(sizes.values())
    used = sum(named.values())
    orphans = sum(size for key, size in sizes.items() if key.startswith(CONTENT_PREFIXES) and key not in keys)
    history = sum(segment.size for segment in segments_in(sizes.items()))
    return Usage(
        objects=len(sizes),
        bytes=total,
        named_bytes=used,
        orphan_bytes=orphans,
        history_bytes=history,
        other_bytes=total - used - orphans - history,
        audit_bytes=sum(size for key, size in sizes.items() if key.startswith("audit/")),
        key_bytes=sum(named[piece] for piece in key_pieces),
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
