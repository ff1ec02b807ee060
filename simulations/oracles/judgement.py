"""Reads the objects of a manifest once for all judges: checks them and decodes them.

What was read is kept for the next manifest that names the same object, together with the object's bytes. If other bytes lie there later, they
are read again. So each judge sees what is in the store now, and the store is read only once.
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


class SeenObjects(ChunkReader):
    """Objects that were read in one run, checked against their digests."""

    __slots__ = ("_fresh", "_packs", "_snapshots", "_view")

    def __init__(self, view: StoreView) -> None:
        super().__init__(view)
        self._view = view
        self._packs: dict[str, _Pack] = {}
        self._fresh: dict[str, _Pack] = {}
        """Objects that were checked for the present manifest. Nothing changes while it is judged."""
        self._snapshots: dict[str, tuple[list[SnapshotObject], LocalSnapshot]] = {}

    def begin(self) -> None:
        """Another manifest is judged: look at the store again."""
        self._fresh.clear()

    def bytes_of(self, key: str) -> bytes:
        """An object. Raises `ObjectMissing`."""
        data = self._view.find(key)
        if data is None:
            raise ObjectMissing("get", key, "no such object")
        return data

    def snapshot(self, name: str) -> LocalSnapshot:
        """A local snapshot by its digest. Raises `ObjectMissing`, `ObjectCorrupt`."""
        known = self._snapshots.get(name)
        if known is None or any(self.bytes_of(each.key) != each.data for each in known[0]):
            objects = list(read_objects(self._view, name))
            known = self._snapshots[name] = objects, with_sleepers(snapshot_of(objects), self)
        return known[1]

    def keys_of(self, name: str) -> list[str]:
        """The objects of a local snapshot."""
        self.snapshot(name)
        return [each.key for each in self._snapshots[name][0]]

    def manifest(self, outline: Manifest) -> Manifest:
        """The whole manifest."""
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
        known = self._packs.get(name)
        if known is None or known.data is not data:
            known = self._packs[name] = _Pack(name, data)
        self._fresh[name] = known
        return known


class Judgement(EpochReader):
    """A reader that decodes everything once. Callers must not change what they get."""

    def __init__(self, view: StoreView, manifest: Manifest, seen: SeenObjects) -> None:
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
        found = self._states.get(agent)
        if found is None:
            found = self._states[agent] = super().state(agent)
        return found

    def mailbox(self, agent: str) -> list[Envelope]:
        found = self._mailboxes.get(agent)
        if found is None:
            found = self._mailboxes[agent] = super().mailbox(agent)
        return found

    def unrouted(self, participant: str) -> list[Envelope]:
        found = self._unrouted.get(participant)
        if found is None:
            found = self._unrouted[participant] = super().unrouted(participant)
        return found

    def channel(self, source: str, target: str) -> list[Envelope]:
        found = self._channels.get((source, target))
        if found is None:
            found = self._channels[source, target] = super().channel(source, target)
        return found
