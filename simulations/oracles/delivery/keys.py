"""Checks that an idempotency key and its reply last for their stated lifetime, wherever the agent is (I83).

The ground truth is the agents' own state, which lists each call that they have served, and its reply. It rolls back
together with the key table, so the two must agree in every epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.snapshots.keys.runs import is_small
from participant.snapshots.packing import EncodingLimits
from protocol.calls import ANSWER_TYPE, NO_REPLY, decode_answer
from protocol.epochs import key_runs
from protocol.epochs.digests import pack_key
from protocol.epochs.packs import ChunkReader
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.offline.reader import EpochReader
from simulations.oracles.delivery.calls import messages_in
from simulations.oracles.recovery.shards import ShardOracle

if TYPE_CHECKING:
    from participant.runtime.api.ingress.replies import Outcome
    from protocol.epochs.manifest import ChunkRef
    from simulations.cluster.cluster import SimulatedCluster


class KeyOracle(ShardOracle):
    """The oracle's state for one run. A call is identified by the virtual time at which it was first submitted."""

    def __init__(self, lifetime_ns: int) -> None:
        super().__init__()
        self._lifetime_ns = lifetime_ns
        self._replies: dict[tuple[int, int], bytes] = {}
        self._blocks: dict[tuple[bytes, bytes], ChunkRef] = {}
        """(message id, reply) -> the block in which the agent's host last stored it."""
        self._served: dict[int, tuple[bytes, bytes]] = {}
        """Call -> its (message id, reply) in the epoch that was checked last."""

    def replied(self, cluster: SimulatedCluster, call: int, outcome: Outcome, *, incarnation: int, now: int) -> None:
        """Check what a caller got. Only a rollback may change a reply."""
        is_live = now - call < self._lifetime_ns
        if is_live and outcome.state == NO_REPLY:
            self.expect(self._is_destroyed(cluster, call), f"the reply to call {call} is gone", "I83")
        if outcome.answer is not None:
            first = self._replies.setdefault((incarnation, call), outcome.answer.value)
            self.expect(first == outcome.answer.value, f"call {call} has two replies", "I83")

    def check_epoch(self, cluster: SimulatedCluster, epoch: int) -> None:
        """Each live call that an agent has served has its key and its reply at the agent's host.

        Raises:
            Violation: I83.
        """
        reader = EpochReader.open(cluster.store.as_written, epoch)
        pending = {decode_answer(sent.body).request for sent in messages_in(reader) if sent.type == ANSWER_TYPE}
        self._served.clear()
        for member in reader.manifest.members:
            keys = dict(reader.input_tokens(member.participant))
            replies = _stored_replies(reader, member.participant)
            for agent in filter(member.holds, reader.agents()):
                for call, (message, reply) in reader.state(agent).fields.get("served", {}).items():
                    if cluster.world.now - call < self._lifetime_ns:
                        self.expect(message in keys, f"epoch {epoch} lacks the key of call {call}", "I83")
                        answer = (message, msgspec.msgpack.encode(reply))
                        self._served[call] = answer
                        if answer in replies:
                            self._blocks[answer] = replies[answer]
                        elif message not in pending:
                            is_excused = self._is_destroyed(cluster, call)
                            self.expect(is_excused, f"epoch {epoch} lacks the reply to call {call}", "I83")
                    elif message not in keys:
                        cluster.probes.hit("keys.expired")
        self.raise_deferred()

    def _is_destroyed(self, cluster: SimulatedCluster, call: int) -> bool:
        """Whether an injected fault has destroyed the only copy of a call's reply."""
        if call not in self._served:
            return False
        block = self._blocks.get(self._served[call])
        return block is not None and _only_copy_is_damaged(cluster, block)


def _stored_replies(reader: EpochReader, participant: str) -> dict[tuple[bytes, bytes], ChunkRef]:
    """Map each (message id, reply) in a participant's key table to its newest block."""
    table = reader.snapshot(participant).input_tokens or ()
    return {
        (answer.request, answer.value): block
        for block in key_runs.reply_blocks(table, lambda ref: reader.read((ref,)))
        for _, answer in key_runs.decode_block(reader.read((block,)), f"replies of {participant}")
    }


def _only_copy_is_damaged(cluster: SimulatedCluster, block: ChunkRef) -> bool:
    """Whether an injected fault has destroyed a block of replies that its host does not keep in memory.

    Nothing can restore those replies. Their keys must survive, so that the calls fail instead of running again.
    """
    is_in_memory = is_small(block.bytes, EncodingLimits(reply_block_bytes=cluster.limits.reply_block_bytes))
    if is_in_memory or pack_key(block.pack) not in cluster.store.spoiled.originals:
        return False
    try:
        ChunkReader(cluster.store.now).read(block)
    except ObjectCorrupt, ObjectMissing:
        return True
    return False  # the damage is elsewhere in the pack, so the host must salvage this block
