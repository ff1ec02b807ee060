"""Reads small chunks from many packs at a cost that does not depend on the size of the packs.

A waking agent needs a few chunks, out of packs with thousands. So the index of each pack is read once, and kept as
`PackHints`. After that, a chunk takes one short read.

Hints can be wrong, for example after a pack was repacked. Each chunk is checked against its digest, and one that cannot
be read here is left to `ChunkReader`, which finds it or reports the damage.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, Final

from protocol.epochs.packs import BytesSource, PackReader, StoreSource, read_span, spans_of
from protocol.errors import ObjectCorrupt, StoreError
from protocol.limits import KIB, MIB
from protocol.ports import ObjectStore, distant, map_parallel

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.epochs.manifest import ChunkRef
    from protocol.epochs.pack_index import PackHints

HINTS_BYTES_MAX: Final = 64 * MIB
"""The hints for five million chunks. Beyond that, some wakes read an index again, which takes about a millisecond."""
_BYTES_PER_PACK: Final = KIB // 2
"""What even the smallest pack takes in the cache."""


class SmallChunks:
    """The hints of the packs that were used last. Thread safe."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._hints: dict[str, PackHints] = {}
        """By pack. The most recently used comes last."""
        self._bytes = 0
        self._lock = threading.RLock()

    def read(self, refs: Iterable[ChunkRef]) -> dict[ChunkRef, bytes | StoreError]:
        """Read chunks, with one request for neighbours. Blocks.

        A chunk is omitted if its pack seems damaged. It has an error instead of its bytes if the store has failed.
        """
        by_pack: dict[str, list[ChunkRef]] = {}
        for ref in refs:
            by_pack.setdefault(ref.pack, []).append(ref)
        found: dict[ChunkRef, bytes | StoreError] = {}
        for chunks in map_parallel(self._store, self._try_pack, by_pack.values()):
            found |= chunks
        return found

    def _try_pack(self, refs: list[ChunkRef]) -> dict[ChunkRef, bytes | StoreError]:
        pack = refs[0].pack
        try:
            chunks = self._read_pack(pack, refs)
        except StoreError as error:
            # One bad block of a disk must not make the chunks in the other blocks unreadable.
            if not isinstance(error, ObjectCorrupt) and error.errno_name != "EIO":
                return dict.fromkeys(refs, error)
            chunks = {}
        found = {ref: data for ref in refs if (data := chunks.get(ref.digest)) is not None and len(data) == ref.bytes}
        if not all(ref in found for ref in refs):
            self._forget(pack)
            if remote := distant(self._store):
                remote.forget(pack)
        return {**found}

    def _read_pack(self, pack: str, refs: list[ChunkRef]) -> dict[str, bytes]:
        source: BytesSource | StoreSource
        if (hints := self._hints.get(pack)) is None:
            reader = PackReader.open_known(self._store, pack)
            hints = reader.index.hints()
            source = reader.source  # it holds all of a small pack
        else:
            source = StoreSource(self._store, pack)
        self._keep(pack, hints)
        entries = filter(None, [hints.guess(ref.digest, ref.bytes) for ref in refs])
        chunks: dict[str, bytes] = {}
        for part in map_parallel(self._store, partial(read_span, source), spans_of(entries)):
            chunks |= part
        return chunks

    def _keep(self, pack: str, hints: PackHints) -> None:
        with self._lock:
            self._forget(pack)
            self._hints[pack] = hints
            self._bytes += hints.size_bytes + _BYTES_PER_PACK
            while self._bytes > HINTS_BYTES_MAX:
                self._forget(next(iter(self._hints)))

    def _forget(self, pack: str) -> None:
        with self._lock:
            if (hints := self._hints.pop(pack, None)) is not None:
                self._bytes -= hints.size_bytes + _BYTES_PER_PACK
