"""Finds the epochs that contain some agents' data: their records, their replies, or messages on their way to them.

Consecutive epochs share most of their objects. Each object is searched once, and no agent's record is decoded, so the
cost follows the size of the store instead of the number of epochs times the number of agents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from protocol.epochs import key_runs, layers
from protocol.epochs.contents import decode_channel, decode_mailbox, messages_of
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import find, is_tombstone, stored_view
from protocol.epochs.stored import SnapshotObject, StoredEpoch, read_objects, read_outline, with_members
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import CONTENT_BYTES_MAX
from protocol.offline.reader import EpochReader
from protocol.offline.retained_epochs import CachingReader, is_removed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.agent_selection import AgentSelection
    from protocol.epochs.manifest import ChunkRef, LocalSnapshot, SleeperFileRef
    from protocol.ports import ObjectStore


class _Layer(NamedTuple):
    """What one object of a local snapshot has, together with those below it."""

    snapshot: LocalSnapshot
    indexes: dict[str, bytes]
    """The records that list key runs and sleeper files."""
    has_record: bool
    """Whether a selected agent has a record, even one that its deletion hides."""


class AgentTraces:
    """Searches epochs for the selected agents. All methods block, and raise `StoreError`."""

    def __init__(self, store: ObjectStore, agents: AgentSelection) -> None:
        self._store = store
        self._cached = CachingReader(store)
        self._chunks = ChunkReader(store)
        self._agents = agents
        self._layers: dict[str, _Layer] = {}
        self._searched: dict[str | bytes, bool] = {}
        self.found: set[str] = set()
        """The selected agents that `holders` has met."""

    def existing(self, epoch: int) -> set[str]:
        """Return the agents that a restore of the epoch would load, or create for a pending message."""
        outline = read_outline(self._cached, epoch)
        stored = StoredEpoch(self._cached, outline, sleepers=False)
        reader = EpochReader(self._cached, outline, samples=True)
        agents: set[str] = set()
        for member, row in stored.rows.items():
            records = {record.id: record for record in stored.without_sleepers(member).agents}
            views = stored.views(member)
            filed = {agent for view in views for agent in self._in_sleeper_file(view.ref)} - records.keys()
            present = [agent for agent in sorted(filed) if find(views, agent)]
            present += (agent for agent, record in records.items() if not is_tombstone(record))
            agents.update(agent for agent in present if not row.left or row.holds(agent))
            agents.update(message.target for message in reader.unrouted(member))
            for channel in reader.incoming(member):
                if channel.chunks:
                    agents.update(message.target for message in reader.channel(channel.source, member))
        return {agent for agent in agents if agent in self._agents}

    def holders(self, epochs: Iterable[int]) -> list[int]:
        """Return the epochs that have any of the agents' data. A damaged epoch may have some, so it is included."""
        holders = []
        for epoch in epochs:
            try:
                members = with_members(self._cached, read_outline(self._cached, epoch)).members
                # No search ends at its first match, because `found` must be complete.
                matches = [match for member in members for match in self._search(member.snapshot)]
            except ObjectMissing, ObjectCorrupt:
                matches = [not is_removed(self._store, epoch)]
            if any(matches):
                holders.append(epoch)
        return holders

    def _search(self, digest: str) -> Iterator[bool]:
        """Yield, for each part of a local snapshot, whether it has a selected agent's data."""
        layer = self._layer(digest)
        snapshot = layer.snapshot
        yield layer.has_record
        yield self._once(digest, self._message_targets, snapshot)
        for block in key_runs.reply_blocks(snapshot.input_tokens or (), lambda ref: self._read((ref,))):
            yield self._once(block.digest, self._repliers, block)
        if snapshot.sleepers:
            for ref in snapshot.sleepers.files:
                yield self._once(msgspec.msgpack.encode(ref), self._in_sleeper_file, ref)

    def _once(self, key: str | bytes, agents_in: Callable[..., Iterable[str]], part: object) -> bool:
        if key not in self._searched:
            self._searched[key] = self._has_selected(agents_in(part))
        return self._searched[key]

    def _has_selected(self, agents: Iterable[str]) -> bool:
        selected = [agent for agent in agents if agent in self._agents]
        self.found.update(selected)
        return bool(selected)

    def _layer(self, digest: str) -> _Layer:
        unread: dict[str, SnapshotObject] = {}
        objects = read_objects(self._store, digest)
        below = digest
        while below and below not in self._layers:
            unread[below] = next(objects)
            below = unread[below].head.below
        for name, stored in reversed(unread.items()):
            self._layers[name] = self._apply(stored, self._layers.get(stored.head.below))
        return self._layers[digest]

    def _apply(self, stored: SnapshotObject, below: _Layer | None) -> _Layer:
        key, data, head = stored
        if not data.startswith(layers.MAGIC):  # snapshots of format 1 have no layers
            has_record = self._has_selected(record.id for record in head.snapshot.agents)
            return _Layer(replace(head.snapshot, agents=()), {}, has_record)
        indexes = {} if below is None else dict(below.indexes)
        has_record = self._has_selected(layers.skim_layer(indexes, data, key))
        runs = sorted(filter(layers.holds_keys, indexes))
        tokens = tuple(ref for run in runs for ref in layers.decode_token_refs(indexes[run], key))
        snapshot = replace(head.snapshot, input_tokens=tokens)
        if layers.SLEEPERS in indexes:
            snapshot = replace(snapshot, sleepers=layers.decode_sleepers(indexes[layers.SLEEPERS], key))
        return _Layer(snapshot, indexes, has_record or (below is not None and below.has_record))

    def _message_targets(self, snapshot: LocalSnapshot) -> Iterator[str]:
        name = f"messages at {snapshot.participant}"
        messages = decode_mailbox(self._read(snapshot.unrouted), name)
        messages += decode_mailbox(self._read(snapshot.backlog or ()), name)
        for channel in snapshot.incoming:
            if channel.chunks:
                messages += messages_of(decode_channel(self._read(channel.chunks), channel.items, name), name)
        return (message.target for message in messages)

    def _repliers(self, block: ChunkRef) -> Iterator[str]:
        return (agent for agent, _ in key_runs.decode_block(self._read((block,)), "a block of replies"))

    def _in_sleeper_file(self, ref: SleeperFileRef) -> Iterator[str]:
        file = stored_view(self._chunks, ref).file
        prefix = self._agents.prefix
        for page in range(file.page_of(prefix), len(file.firsts)):
            if file.firsts[page][: len(prefix)] > prefix:
                return
            yield from (agent for agent in file.keys(page) if agent in self._agents)

    def _read(self, refs: Iterable[ChunkRef]) -> bytes:
        return self._chunks.join(refs, size_max=CONTENT_BYTES_MAX)
