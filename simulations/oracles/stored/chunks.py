"""Checks that every chunk that a committed manifest references stays intact in the store (invariant I12).

`simulations.oracles.stored.durability` checks an epoch when it becomes visible. But later epochs reuse its packs (files
of chunks), and aborted epochs leave packs behind. This oracle therefore remembers every chunk that was ever referenced
and rereads it at the end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import pack_key
from protocol.epochs.documents import chunk_refs
from protocol.epochs.packs import PackReader
from protocol.errors import StoreError
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef
    from protocol.offline.reader import EpochReader
    from protocol.ports import ObjectStore
    from simulations.cluster.cluster import SimulatedCluster


class ChunkLedger:
    """All chunks of all manifests of a run."""

    def __init__(self) -> None:
        self._chunks: dict[str, dict[str, int]] = {}
        """Pack -> chunk -> bytes."""
        self._epochs: dict[str, int] = {}
        """Pack -> the first epoch that names it."""

    def named(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Record a new manifest's chunks and check that their packs exist.

        Raises:
            Violation: I12, a pack is not there.
        """
        epoch = int(reader.manifest.epoch)
        probe = cluster.probes.hit
        for member in reader.manifest.members:
            new, old = self.name(epoch, chunk_refs(reader.snapshot(member.participant)))
            if old:
                probe("chunk.of_older_epoch")
            if len(new) > 1:
                probe("pack.several_of_one_part")
            if any(len(self._chunks[pack]) > 1 for pack in new):
                probe("pack.several_chunks")
            for pack in (*new, *old):
                try:
                    cluster.store.as_written.size(pack_key(pack))
                except StoreError as error:
                    raise Violation("I12", f"epoch {epoch} names pack {pack}, which cannot be read: {error}") from error

    def name(self, epoch: int, refs: Iterable[ChunkRef]) -> tuple[list[str], list[str]]:
        """Record an epoch's chunks. Return its new packs and those that it shares with older epochs."""
        packs: dict[str, None] = {}
        for ref in refs:
            self._chunks.setdefault(ref.pack, {})[ref.digest] = ref.bytes
            self._epochs.setdefault(ref.pack, epoch)
            packs[ref.pack] = None
        new = [pack for pack in packs if self._epochs[pack] == epoch]
        return new, [pack for pack in packs if self._epochs[pack] < epoch]

    def require_intact(self, store: ObjectStore) -> None:
        """Read and verify every recorded chunk.

        Raises:
            Violation: I12, a chunk is missing or damaged.
        """
        for pack, chunks in self._chunks.items():
            try:
                reader = PackReader.open(store, pack)
                for name, size in chunks.items():
                    actual_size = len(reader.chunk(name))
                    if actual_size != size:
                        raise Violation(
                            "I12", f"chunk {name} of pack {pack} has {actual_size} bytes; epochs name {size}"
                        )
            except StoreError as error:
                raise Violation(
                    "I12", f"pack {pack}, referenced since epoch {self._epochs[pack]}, is no longer intact: {error}"
                ) from error


def state_refs(agent: AgentSnapshot) -> Iterator[ChunkRef]:
    """Every chunk of an agent's fields."""
    for field in agent.fields:
        yield from field.removed
        for segment in field.segments:
            yield from segment
