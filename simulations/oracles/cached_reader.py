"""A caching epoch reader that all oracles share, so that each stored object is verified and decoded once.

The cache keeps each object's bytes and decodes it again if the stored bytes have changed. Oracles therefore always see
the store's current content.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import digest, pack_key
from protocol.epochs.packs import ChunkReader, PackReader, is_pack
from protocol.epochs.sleeper_files import with_sleepers
from protocol.epochs.stored import SnapshotObject, at_cut, filled_in, read_objects, snapshot_of, with_members
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import ChunkRef, LocalSnapshot, Manifest
    from protocol.offline.reader import AgentState
    from simulations.world.storage.store_view import StoreView


class _Pack:
    """A pack that was read, and those of its chunks that were asked for."""

    __slots__ = ("chunks", "data", "reader")

    def __init__(self, name: str, data: bytes) -> None:
        key = pack_key(name)
        if not is_pack(data, name):
            raise ObjectCorrupt("get", key, f"the pack's bytes have digest {digest(data)}")
        self.data = data
        self.reader = PackReader.from_bytes(data, key=key)
        self.chunks: dict[str, bytes] = {}


class ObjectCache(ChunkReader):
    """Objects that were read in one run, checked against their digests."""

    __slots__ = ("_fresh", "_packs", "_snapshots", "_view")

    def __init__(self, view: StoreView) -> None:
        super().__init__(view)
        self._view = view
        self._packs: dict[str, _Pack] = {}
        self._fresh: dict[str, _Pack] = {}
        """Packs already validated for the current manifest. The store cannot change while a manifest is checked."""
        self._snapshots: dict[str, tuple[list[SnapshotObject], LocalSnapshot]] = {}

    def begin(self) -> None:
        """Start a new manifest, so that cached packs are compared with the store again."""
        self._fresh.clear()

    def bytes_of(self, key: str) -> bytes:
        """Return an object's bytes. Raises `ObjectMissing`."""
        data = self._view.find(key)
        if data is None:
            raise ObjectMissing("get", key, "no such object")
        return data

    def snapshot(self, name: str) -> LocalSnapshot:
        """A local snapshot by its digest. Raises `ObjectMissing`, `ObjectCorrupt`."""
        cached = self._snapshots.get(name)
        if cached is None or any(self.bytes_of(stored.key) != stored.data for stored in cached[0]):
            objects = list(read_objects(self._view, name))
            cached = self._snapshots[name] = objects, with_sleepers(snapshot_of(objects), self)
        return cached[1]

    def keys_of(self, name: str) -> list[str]:
        """Return the store keys of a local snapshot's objects."""
        self.snapshot(name)
        return [stored.key for stored in self._snapshots[name][0]]

    def manifest(self, outline: Manifest) -> Manifest:
        """Expand a stored manifest with its member table and the details from its local snapshots."""
        outline = with_members(self._view, outline)
        return filled_in(outline, {row.participant: self.snapshot(row.snapshot) for row in outline.members})

    def pack(self, name: str) -> PackReader:
        """See `ChunkReader`; the whole pack was checked against its digest."""
        return self._pack(name).reader

    def read(self, ref: ChunkRef) -> bytes:
        pack = self._pack(ref.pack)
        chunk = pack.chunks.get(ref.digest)
        if chunk is None:
            chunk = pack.chunks[ref.digest] = pack.reader.chunk(ref.digest)
        if len(chunk) != ref.bytes:
            raise ObjectCorrupt("get", pack_key(ref.pack), f"chunk {ref.digest}: {len(chunk)} bytes, not {ref.bytes}")
        return chunk

    def _pack(self, name: str) -> _Pack:
        fresh = self._fresh.get(name)
        if fresh is not None:
            return fresh
        data = self.bytes_of(pack_key(name))
        cached = self._packs.get(name)
        if cached is None or cached.data is not data:
            cached = self._packs[name] = _Pack(name, data)
        self._fresh[name] = cached
        return cached


class CachedEpochReader(EpochReader):
    """A reader that decodes everything once. Callers must not change what they get."""

    def __init__(self, view: StoreView, manifest: Manifest, seen: ObjectCache) -> None:
        super().__init__(view, manifest, chunks=seen)
        self.seen = seen
        seen.begin()
        self._members = {member.participant: member.snapshot for member in manifest.members}
        self._states: dict[str, AgentState] = {}
        self._mailboxes: dict[str, list[Envelope]] = {}
        self._unrouted: dict[str, list[Envelope]] = {}
        self._channels: dict[tuple[str, str], list[Envelope]] = {}

    def snapshot(self, participant: str) -> LocalSnapshot:
        name = self._members.get(participant)
        return super().snapshot(participant) if name is None else at_cut(self.seen.snapshot(name), self.manifest)

    def state(self, agent: str) -> AgentState:
        cached = self._states.get(agent)
        if cached is None:
            cached = self._states[agent] = super().state(agent)
        return cached

    def mailbox(self, agent: str) -> list[Envelope]:
        cached = self._mailboxes.get(agent)
        if cached is None:
            cached = self._mailboxes[agent] = super().mailbox(agent)
        return cached

    def unrouted(self, participant: str) -> list[Envelope]:
        cached = self._unrouted.get(participant)
        if cached is None:
            cached = self._unrouted[participant] = super().unrouted(participant)
        return cached

    def channel(self, source: str, target: str) -> list[Envelope]:
        cached = self._channels.get((source, target))
        if cached is None:
            cached = self._channels[source, target] = super().channel(source, target)
        return cached
