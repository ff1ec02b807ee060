"""Enumerates every object and chunk that an epoch references. The epoch is restorable if these are intact.

An object is yielded before it is read. So if a walk ends with an error, the caller has seen the object that is at
fault. Such a walk is incomplete: nothing may be deleted because of it. Errors are those of `protocol.epochs.stored`. No
state is read.
"""

from __future__ import annotations

from heapq import merge
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from protocol.epochs.digests import manifest_key, pack_key, snapshot_key
from protocol.epochs.documents import agent_refs, chunk_refs
from protocol.epochs.layers import (
    MAGIC,
    SLEEPERS,
    apply_layer,
    decode_record,
    decode_sleepers,
    decode_token_refs,
    holds_keys,
)
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import FiledAgent, entries, find, stored_view
from protocol.epochs.stored import SnapshotObject, read_objects, read_outline, with_members

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, SleeperFileRef
    from protocol.ports import ObjectStore


class ObjectRef(NamedTuple):
    """An object, or one chunk of a pack. Either may come more than once in a walk."""

    key: str
    digest: str
    """Digest of the whole object. Empty for a manifest whose digest the caller did not supply."""
    participant: str = ""
    """Empty if the object belongs to the whole epoch."""
    agent: str = ""
    """Empty if the object does not belong to a single agent."""
    chunk: ChunkRef | None = None
    """Set if, and only if, the object is a pack."""
    in_key_table: bool = False
    """Whether the chunk holds idempotency keys or replies."""


class _MergedLayers:
    """The merged records of the last snapshot walked. The next snapshot usually shares most of its layers."""

    def __init__(self) -> None:
        self._records: dict[str, bytes] = {}
        self._layers: list[tuple[str, dict[str, bytes]]] = []
        """From the bottom: key, and the records that the layer has replaced."""
        self._files: tuple[SleeperFileRef, ...] = ()

    def move_to(self, objects: Sequence[SnapshotObject]) -> dict[str, bytes]:
        """Switch to another snapshot. Return the records that changed, with empty bytes for removed ones."""
        layers = objects[::-1] if objects[0].data.startswith(MAGIC) else ()
        keys = {layer.key for layer in layers}
        records = self._records
        before: dict[str, bytes] = {}
        while self._layers and self._layers[-1][0] not in keys:
            for agent, record in self._layers.pop()[1].items():
                before.setdefault(agent, records.pop(agent, b""))
                if record:
                    records[agent] = record
        for layer in layers[len(self._layers) :]:
            undo: dict[str, bytes] = {}
            apply_layer(records, layer.data, layer.key, undo)
            self._layers.append((layer.key, undo))
            before.update({agent: old for agent, old in undo.items() if agent not in before})
        return {agent: new for agent, old in before.items() if (new := records.get(agent, b"")) != old}

    def files(self, key: str) -> tuple[SleeperFileRef, ...]:
        """Its sleeper files."""
        return decode_sleepers(self._records[SLEEPERS], key).files if SLEEPERS in self._records else ()

    def filed(
        self, files: tuple[SleeperFileRef, ...], uncovered: list[str], reader: ChunkReader
    ) -> Iterator[AgentSnapshot]:
        """Yield the live records in the sleeper files, skipping most that were live in the previous snapshot.

        Args:
            files: Its sleeper files.
            uncovered: Agents that only the last one had in its layers.
            reader: Reads the files.
        """
        old = self._files
        self._files = files
        pairs = zip(old, files, strict=False)
        same = len([*takewhile(lambda pair: len({(ref.chunks, ref.shards) for ref in pair}) == 1, pairs)])
        if not files or (same == len(old) == len(files) and not uncovered):
            return
        views = tuple(stored_view(reader, ref) for ref in files)
        candidates: Iterable[FiledAgent | None] = entries(views)
        if same:
            others = entries((*views[same:], *(stored_view(reader, ref) for ref in old[same:])), records=False)
            candidates = (find(views, agent) for agent in merge(sorted(uncovered), (other.agent for other in others)))
        for entry in candidates:
            if entry is not None and entry.due is not False and entry.agent not in self._records:
                yield entry.record()


class Seen:
    """What earlier walks have yielded.

    Args:
        on_file: Gets each sleeper file of each snapshot. The walks then leave out the agents in these files.
    """

    def __init__(self, on_file: Callable[[SleeperFileRef], None] | None = None) -> None:
        self.on_file = on_file
        self.snapshots: set[str] = set()
        self.last: dict[str, _MergedLayers] = {}
        """By participant."""


def walk_epoch(
    store: ObjectStore, epoch: int, *, expected: str | None = None, seen: Seen | None = None
) -> Iterator[ObjectRef]:
    """All that an epoch names. The manifest comes first.

    Args:
        store: Where the epoch is.
        epoch: The epoch number.
        expected: Digest of its manifest, if the caller knows it.
        seen: Pass the same to the walks of several epochs. A walk then may skip what an earlier one has yielded.
    """
    yield ObjectRef(manifest_key(epoch), expected or "")
    outline = read_outline(store, epoch, expected=expected)
    if outline.table:
        yield ObjectRef(snapshot_key(outline.table), outline.table)
    members = with_members(store, outline).members
    if seen is not None:  # each deploy may bring new names, and old ones would keep their memory
        seen.last = {row.participant: seen.last[row.participant] for row in members if row.participant in seen.last}
    for member in members:
        yield from walk_snapshot(store, member.snapshot, participant=member.participant, seen=seen)


def walk_snapshot(
    store: ObjectStore, named: str, *, participant: str = "", seen: Seen | None = None
) -> Iterator[ObjectRef]:
    """All that one local snapshot names, itself first: for reports of open epochs, and for suspended agents."""
    seen = seen or Seen()
    if named in seen.snapshots:
        return
    yield ObjectRef(snapshot_key(named), named, participant)
    objects = []
    for layer in read_objects(store, named):
        objects.append(layer)
        if layer.head.below:
            yield ObjectRef(snapshot_key(layer.head.below), layer.head.below, participant)

    def chunks(agent: str, refs: Iterable[ChunkRef]) -> Iterator[ObjectRef]:
        return (ObjectRef(pack_key(ref.pack), ref.pack, participant, agent, ref) for ref in refs)

    key, _, head = objects[0]
    for part in head.snapshot.agents:
        yield from chunks(part.id, agent_refs(part))
    # Remove the cache entry during the walk, so that an interrupted walk marks nothing as seen.
    unfolded = seen.last.pop(head.snapshot.participant, None) or _MergedLayers()
    changed = unfolded.move_to(objects)
    for agent, record in changed.items():
        if record and holds_keys(agent):
            yield from (ref._replace(in_key_table=True) for ref in chunks("", decode_token_refs(record, key)))
        elif record and agent != SLEEPERS:
            yield from chunks(agent, agent_refs(decode_record(agent, record, key)))
    yield from chunks("", chunk_refs(msgspec.structs.replace(head.snapshot, agents=())))
    files = unfolded.files(key)
    if SLEEPERS in changed:
        for file in files:
            yield from chunks("", file.chunks)
            if seen.on_file is not None:
                seen.on_file(file)
    if seen.on_file is None:
        uncovered = [agent for agent, record in changed.items() if not record]
        for part in unfolded.filed(files, uncovered, ChunkReader(store)):
            yield from chunks(part.id, agent_refs(part))
    seen.snapshots.add(named)
    seen.last[head.snapshot.participant] = unfolded
