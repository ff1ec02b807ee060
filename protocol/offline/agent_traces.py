"""Finds the epochs that contain an agent's data: its record, its replies, or messages on their way to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs import key_runs
from protocol.epochs.layers import MAGIC, apply_layer
from protocol.epochs.stored import StoredEpoch, read_objects, read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing, UnknownAgent
from protocol.offline.reader import EpochReader
from protocol.offline.retained_epochs import CachingReader, is_removed

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.ports import ObjectStore


class AgentTraces:
    """Searches epochs for one agent. All methods block, and raise `StoreError`."""

    def __init__(self, store: ObjectStore, agent: str) -> None:
        self._store = store
        self._cached = CachingReader(store)
        self._agent = agent
        self._blocks: dict[str, bool] = {}
        """Whether a block of replies has one of the agent's, by digest. Epochs share most of their blocks."""

    def exists_in(self, epoch: int) -> bool:
        """Whether a restore of the epoch would load the agent, or create it for a pending message."""
        try:
            EpochReader.open(self._cached, epoch).host_of(self._agent)
        except UnknownAgent:
            return self._has_messages(epoch)
        return True

    def holders(self, epochs: Iterable[int]) -> list[int]:
        """Return the epochs that have any of the agent's data. A damaged epoch may have some, so it is included."""
        holders = []
        for epoch in epochs:
            try:
                holds = self.exists_in(epoch) or self._has_replies(epoch) or self._has_old_record(epoch)
            except (ObjectMissing, ObjectCorrupt):
                holds = not is_removed(self._store, epoch)
            if holds:
                holders.append(epoch)
        return holders

    def _has_messages(self, epoch: int) -> bool:
        reader = EpochReader.open(self._cached, epoch, samples=True)
        for member in reader.members:
            messages = reader.unrouted(member)
            for channel in reader.incoming(member):
                if channel.chunks:
                    messages += reader.channel(channel.source, member)
            if any(message.target == self._agent for message in messages):
                return True
        return False

    def _has_old_record(self, epoch: int) -> bool:
        """Whether a lower layer or a sleeper file has a record that the agent's deletion only hides."""
        stored = StoredEpoch(self._cached, read_outline(self._cached, epoch), sleepers=False)
        for member in stored.outline.members:
            records: dict[str, bytes] = {}
            for layer in reversed(list(read_objects(self._cached, member.snapshot))):
                if layer.data.startswith(MAGIC):  # snapshots of format 1 have no layers
                    apply_layer(records, layer.data, layer.key)
                if self._agent in records:
                    return True
            if any(view.file.has(self._agent) for view in stored.views(member.participant)):
                return True
        return False

    def _has_replies(self, epoch: int) -> bool:
        reader = EpochReader.open(self._cached, epoch, samples=True)
        for member in reader.members:
            table = reader.snapshot(member).input_tokens or ()
            for block in key_runs.reply_blocks(table, lambda ref: reader.read((ref,))):
                if block.digest not in self._blocks:
                    replies = key_runs.decode_block(reader.read((block,)), f"replies of {member}")
                    self._blocks[block.digest] = any(agent == self._agent for agent, _ in replies)
                if self._blocks[block.digest]:
                    return True
        return False
