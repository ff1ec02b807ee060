"""Reads successive epochs incrementally, and reports which agents changed.

A local snapshot is a stack of layers (changed agent records) over sleeper files (records of sleeping agents). Only the
layers and files that are new in an epoch are read.
"""

from __future__ import annotations

from functools import reduce
from itertools import takewhile
from operator import ior
from typing import TYPE_CHECKING

import msgspec

from protocol.epochs import layers
from protocol.epochs.contents import decode_mailbox
from protocol.epochs.digests import snapshot_key
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import View, entries, is_tombstone, stored_view
from protocol.epochs.stored import at_cut, read_objects
from protocol.errors import UnknownAgent
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import (
        AgentSnapshot,
        IncomingCut,
        LocalSnapshot,
        Manifest,
        ManifestMember,
        SleeperFileRef,
    )
    from protocol.ports import ObjectStore


class _Part:
    """The records of one member, as of the last epoch that was read."""

    head: LocalSnapshot

    def __init__(self, row: ManifestMember) -> None:
        self.row = row
        self._chain: list[tuple[str, dict[str, bytes]]] = []
        """Each layer's digest and the records that it has replaced, the oldest first."""
        self._layered: dict[str, bytes] = {}
        self._files: list[tuple[object, dict[str, bytes]]] = []
        """The `_identity` and the records of each sleeper file, the oldest first."""

    def agents(self) -> set[str]:
        """Return every agent id that this member may have a record for."""
        return set(self._layered).union(*(records for _, records in self._files))

    def record(self, agent: str) -> bytes:
        """The newest record of an agent, which may be a tombstone; empty: there is none."""
        if not layers.is_agent(agent) or (self.row.left and not self.row.holds(agent)):
            return b""
        if agent in self._layered:
            return self._layered[agent]
        return next((records[agent] for _, records in reversed(self._files) if agent in records), b"")

    def move_to(self, row: ManifestMember, store: ObjectStore, chunks: ChunkReader) -> set[str]:
        """Switch to the member's snapshot in another epoch. Return the agents whose records may differ."""
        before = self.row
        self.row = row
        touched = self.agents() if (row.left or before.left) and row != before else set()
        if self._chain and self._chain[-1][0] == row.snapshot:
            return touched
        known = {name: depth for depth, (name, _) in enumerate(self._chain, 1)}
        new = []
        name = row.snapshot
        for layer in read_objects(store, name):
            new.append((name, layer))
            if (name := layer.head.below) in known:
                break
        self.head = new[0][1].head.snapshot
        while len(self._chain) > known.get(name, 0):
            _, undo = self._chain.pop()
            touched.update(undo)
            for agent, record in undo.items():
                if record:
                    self._layered[agent] = record
                else:
                    self._layered.pop(agent, None)
        for name, layer in reversed(new):
            if layer.data.startswith(layers.MAGIC):
                layers.apply_layer(self._layered, layer.data, layer.key, undo := {})
            else:
                self._layered = layers.whole_records(layer.head.snapshot)
                undo = dict.fromkeys(self._layered, b"")
            self._chain.append((name, undo))
            touched.update(undo)
        return touched | self._move_files(chunks)

    def _move_files(self, chunks: ChunkReader) -> set[str]:
        listed = self._layered.get(layers.SLEEPERS)
        refs = layers.decode_sleepers(listed, snapshot_key(self.row.snapshot)).files if listed else ()
        old = self._files
        self._files = []
        for ref in refs:
            name = _identity(ref)
            records = next((records for identity, records in old if identity == name), None)
            self._files.append((name, _records_in(stored_view(chunks, ref)) if records is None else records))
        # A merge puts the same records into another file, so it touches no agent.
        same = len(list(takewhile(lambda pair: pair[0][1] is pair[1][1], zip(old, self._files, strict=False))))
        before = _newest(old[same:])
        after = _newest(self._files[same:])
        return (before.keys() - after.keys()).union(agent for agent in after if after[agent] != before.get(agent))


def _identity(ref: SleeperFileRef) -> object:
    """Identify a file by content. Overlapping epochs may store the same new file in different packs."""
    return [chunk.digest for chunk in ref.chunks], msgspec.structs.replace(ref, chunks=())


def _records_in(view: View) -> dict[str, bytes]:
    """Return a file's records in the referenced shards. If that is all of them, copy whole pages for speed."""
    file, ref = view
    bits = ref.shards.bits
    inside = file.summary().shards
    if (
        ref.shift
        or ref.shards.named
        or not all(bits.get(kind, 0) >> shard & 1 for kind in inside for shard in inside[kind])
    ):
        filed = entries([view])
        return {entry.agent: msgspec.msgpack.encode(entry.record()) if ref.shift else entry.data for entry in filed}
    return reduce(ior, map(file.records, range(len(file.firsts))), {})


def _newest(files: list[tuple[object, dict[str, bytes]]]) -> dict[str, bytes]:
    return files[0][1] if len(files) == 1 else reduce(ior, (records for _, records in files), {})


class Follower:
    """Keeps every agent's record in memory. Not thread-safe, and unusable after it raises.

    Args:
        store: Where the epochs are.
        wanted: Whether an agent is of interest.
    """

    def __init__(self, store: ObjectStore, wanted: Callable[[str], bool] = lambda _: True) -> None:
        self.store = store
        self.chunks = ChunkReader(store)
        self.parts: dict[str, _Part] = {}
        self.records: dict[str, bytes] = {}
        self.hosts: dict[str, str] = {}
        self._wanted = wanted

    def read(self, outline: Manifest) -> FollowedEpoch:
        """Switch to any other epoch. Readers returned earlier become invalid."""
        return FollowedEpoch(self, outline)

    def move_to(self, rows: Iterable[ManifestMember]) -> set[str]:
        """Switch to another epoch's members. Return the agents that were changed, added or removed."""
        old = self.parts
        self.parts = {}
        touched: dict[str, set[str]] = {}
        for row in rows:
            part = self.parts[row.participant] = old.pop(row.participant) if row.participant in old else _Part(row)
            touched[row.participant] = part.move_to(row, self.store, self.chunks)
        touched |= {name: part.agents() for name, part in old.items()}
        changed: set[str] = set()
        for name, agents in touched.items():
            for agent in filter(self._wanted, agents):
                record = self.parts[name].record(agent) if name in self.parts else b""
                if record and record == self.records.get(agent):
                    self.hosts[agent] = name
                elif record and not is_tombstone(layers.decode_record(agent, record, f"snapshot of {name}")):
                    self.records[agent] = record
                    self.hosts[agent] = name
                    changed.add(agent)
                elif self.hosts.get(agent) == name:
                    del self.records[agent], self.hosts[agent]
                    changed.add(agent)
        return changed


class FollowedEpoch(EpochReader):
    """An epoch with the agents that a `Follower` wants.

    Attributes:
        changed: The agents that differ from the epoch that the follower had before, or are in only one of the two.
    """

    def __init__(self, follower: Follower, outline: Manifest) -> None:
        super().__init__(follower.store, outline, chunks=follower.chunks)
        self._follower = follower
        self.changed = follower.move_to(self._manifest.members)

    def __contains__(self, agent: str) -> bool:
        return agent in self._follower.records

    def agents(self) -> tuple[str, ...]:
        return tuple(sorted(self._follower.records))

    def host_of(self, agent: str) -> str:
        if agent not in self:
            raise UnknownAgent(f"epoch {self._manifest.epoch} holds no agent {ascii(agent)[:150]}")
        return self._follower.hosts[agent]

    def agent_snapshot(self, agent: str) -> AgentSnapshot:
        name = f"snapshot of {self.host_of(agent)}"
        return layers.decode_record(agent, self._follower.records[agent], name)

    def incoming(self, target: str) -> tuple[IncomingCut, ...]:
        return () if target in self._suspended else self._follower.parts[target].head.incoming

    def unrouted(self, participant: str) -> list[Envelope]:
        head = self._follower.parts[participant].head
        if (head.unrouted or head.backlog) and participant in self._suspended:
            return super().unrouted(participant)
        unrouted = decode_mailbox(self._join(head.unrouted), f"unrouted messages of {participant}")
        return unrouted + decode_mailbox(self._join(head.backlog or ()), f"backlog of {participant}")

    def timers_age(self, agent: str) -> int:
        part = self._follower.parts[self.host_of(agent)]
        head = part.head if part.row.left else at_cut(part.head, self._manifest)
        return head.timers_age(self.agent_snapshot(agent))
