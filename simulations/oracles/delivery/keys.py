"""Checks that an idempotency key and its reply last for their stated lifetime, wherever the agent is (I83).

The ground truth is the agents' own state, which lists each call that they have served, and its reply. It rolls back
together with the key table, so the two must agree in every epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.calls import ANSWER_TYPE, NO_REPLY, decode_answer
from protocol.offline.reader import EpochReader
from simulations.oracles.delivery.calls import messages_in
from simulations.oracles.recovery.shards import ShardOracle

if TYPE_CHECKING:
    from participant.runtime.api.ingress.replies import Outcome
    from simulations.cluster.cluster import SimulatedCluster


class KeyOracle(ShardOracle):
    """The oracle's state for one run. A call is identified by the virtual time at which it was first submitted."""

    def __init__(self, lifetime_ns: int) -> None:
        super().__init__()
        self._lifetime_ns = lifetime_ns
        self._replies: dict[tuple[int, int], bytes] = {}

    def replied(self, call: int, outcome: Outcome, *, incarnation: int, now: int) -> None:
        """Check what a caller got. Only a rollback may change a reply."""
        is_live = now - call < self._lifetime_ns
        self.expect(not (is_live and outcome.state == NO_REPLY), f"the reply to call {call} is gone", "I83")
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
        for member in reader.manifest.members:
            keys = dict(reader.input_tokens(member.participant))
            replies = {(answer.request, answer.value) for _, answer in reader.replies(member.participant)}
            for agent in filter(member.holds, reader.agents()):
                for call, (message, reply) in reader.state(agent).fields.get("served", {}).items():
                    if cluster.world.now - call < self._lifetime_ns:
                        has_reply = message in pending or (message, msgspec.msgpack.encode(reply)) in replies
                        self.expect(message in keys, f"epoch {epoch} lacks the key of call {call}", "I83")
                        self.expect(has_reply, f"epoch {epoch} lacks the reply to call {call}", "I83")
                    elif message not in keys:
                        cluster.probes.hit("keys.expired")
        self.raise_deferred()
