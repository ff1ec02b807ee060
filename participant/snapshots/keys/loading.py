"""Reads a key table from a local snapshot, for a restart, a rollback or a handover. All calls block.

Rows are copied to temporary files. Replies stay in the store, except for each run's small block.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from participant.snapshots.keys.runs import Batch, Block, ReplyLocation, RunWriter, SortedRun, is_small
from participant.snapshots.keys.table import KeyTable, Segment
from participant.snapshots.packing import EncodingLimits, run_to_completion
from protocol.calls import encode
from protocol.epochs import key_runs
from protocol.epochs.contents import decode_replies
from protocol.epochs.key_runs import DEPARTED_OWNER, NO_DIGEST, UNKNOWN_OWNER, Row, StoredRun, owner_of, owners_in
from protocol.epochs.layers import placed_by_name
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import REPLIES_BYTES_MAX
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from participant.snapshots.scratch import NewScratch
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, LocalSnapshot
    from protocol.epochs.packs import ChunkReader


class Share(NamedTuple):
    """The agents that one participant takes from a snapshot."""

    agents: Collection[str]
    shards: Shards
    is_own: bool
    """The participant wrote the snapshot. It then keeps recognizing the other agents' keys, as after a handover."""
    renames: Mapping[str, str] = MappingProxyType({})

    def holds(self, agent: str) -> bool:
        """Whether an agent is taken."""
        return agent in self.agents or agent in self.shards

    def is_all_of(self, snapshot: LocalSnapshot) -> bool:
        """Whether the snapshot's table can be used unchanged."""
        if self.renames or (snapshot.shards or NO_SHARDS) - self.shards:
            return False
        return all(map(self.holds, placed_by_name(snapshot, (agent.id for agent in snapshot.agents))))


class KeyLoader:
    """Loads one share of one snapshot. Methods raise `StoreError`."""

    def __init__(
        self, snapshot: LocalSnapshot, share: Share, reader: ChunkReader, scratch: NewScratch, limits: EncodingLimits
    ) -> None:
        self._snapshot = snapshot
        self._refs = snapshot.input_tokens or ()
        self._share = share
        self._in_shards = owners_in(share.shards)
        self._reader = reader.expect(ref for ref in self._refs if is_small(ref.bytes, limits))
        self._new_scratch = scratch
        self._limits = limits
        self.has_runs = bool(self._refs) and not key_runs.is_legacy(self._refs, reader.read)
        """If not, the snapshot may be older than data format 5, and needs `convert` instead of `load`."""
        self.unreadable: list[str] = []
        """Errors for the replies that `convert` had to skip."""

    def load(self) -> KeyTable:
        """Return the share's rows."""
        stored_runs = list(key_runs.stored_runs(self._refs, self._reader.read))
        blocks = [list(map(self._block, stored.blocks)) for stored in stored_runs]
        self._reader.expect(ref for stored in stored_runs for ref in stored.index)
        load_run = self._copy if self._share.is_all_of(self._snapshot) else self._filter
        return KeyTable(map(load_run, stored_runs, blocks, strict=False))

    def _block(self, ref: ChunkRef) -> Block:
        return Block(ref.bytes, self._reader.read(ref) if is_small(ref.bytes, self._limits) else None, ref)

    def _forgotten(self, stored: StoredRun) -> Iterator[bytes]:
        # An agent outside the share may have been created again since, even here. Its new replies must stay visible.
        return filter(self._in_shards, stored.header.forgotten)

    def _copy(self, stored: StoredRun, blocks: list[Block]) -> Segment:
        run = SortedRun(self._new_scratch())
        for ref in stored.index:
            run.append(self._reader.read(ref))
        run.blocks = blocks
        run.oldest = stored.header.oldest
        run.index = tuple(stored.index)
        segment = Segment(run, self._forgotten(stored), stored.header.departed, stored.header.counts)
        if len(segment.forgotten) == len(stored.header.forgotten):  # otherwise it needs a new header
            segment.refs = tuple(stored.refs)
            segment.record = msgspec.msgpack.encode(segment.refs)
        return segment

    def _filter(self, stored: StoredRun, blocks: list[Block]) -> Segment:
        share = self._share
        named = {owner_of(agent): owner_of(share.renames.get(agent, agent)) for agent in share.agents}
        named[UNKNOWN_OWNER] = UNKNOWN_OWNER  # these keys may be any agent's
        has_departed = owners_in(stored.header.departed)
        writer = RunWriter(self._new_scratch, self._limits)
        # Moving agents wait for this loop, so skip the rows of other shards without decoding them.
        prefixes = key_runs.shard_prefixes(share.shards) | {owner[: key_runs.SHARD_BYTES] for owner in named}
        for data in map(self._reader.read, stored.index):
            rows = key_runs.decode_rows(data) if share.is_own else key_runs.decode_rows_in(data, prefixes)
            for row in rows:
                if share.renames:
                    row.digest = NO_DIGEST  # it covers the agent's name, and a retry may use the new one
                if (row.owner in named or self._in_shards(row.owner)) and not has_departed(row.owner):
                    row.owner = named.get(row.owner, row.owner)
                    writer.add(row, ReplyLocation(blocks[row.block], row.offset, row.size) if row.size else None)
                elif share.is_own:
                    row.owner = DEPARTED_OWNER
                    writer.add(row)
        return Segment(writer.finish(), self._forgotten(stored), counts=stored.header.counts)

    def convert(self, records: Sequence[AgentSnapshot], now: int) -> KeyTable:
        """Build a table from the keys of an older data format, and the replies in these agents' records.

        Neither has a timestamp, so their lifetime starts `now`, in seconds since 1970.
        """
        segments = []
        for batch in self._old_batches(records):
            batch.at = now
            segments.append(
                Segment(run_to_completion(batch.build(RunWriter(self._new_scratch, self._limits, spill=True))))
            )
        return KeyTable(segments)

    def _old_batches(self, records: Sequence[AgentSnapshot]) -> Iterator[Batch]:
        renames = self._share.renames
        rows = key_runs.stored_rows(self._refs, self._reader.read)
        digests = {row.message: NO_DIGEST if renames else row.digest for row in rows}
        batch = Batch()
        batch.received = {message: Row(message, UNKNOWN_OWNER, digest) for message, digest in digests.items()}
        yield batch

        self._reader.expect(ref for record in records for ref in record.replies)
        batch = Batch()
        size = 0
        for record in records:
            agent = renames.get(record.id, record.id)
            for ref in record.replies:
                try:
                    answers = decode_replies(self._reader.read(ref), f"replies of {record.id}")
                except (ObjectCorrupt, ObjectMissing) as error:
                    self.unreadable.append(f"{record.id}: {error}")  # one sleeper's damage must not stop the others
                    continue
                for answer in answers:
                    digest = digests.get(answer.request, NO_DIGEST)
                    batch.set_reply(Row(answer.request, owner_of(agent), digest), agent, encode(answer))
                size += ref.bytes
            if size >= REPLIES_BYTES_MAX:
                yield batch
                batch = Batch()
                size = 0
        yield batch
