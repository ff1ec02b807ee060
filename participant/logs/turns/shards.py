"""The shards of a participant while its log of turns is replayed."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from participant.agents.hosting.host import AgentHost
from participant.agents.persistence.shard_notes import ShardNotes
from participant.logs.inputs import TokenPair
from participant.snapshots.filed import Filed
from protocol.epochs.manifest import AgentSnapshot
from protocol.ids import ClusterIdentity
from protocol.shards import NO_SHARDS, Shards


class ReplayedShards(msgspec.Struct, kw_only=True):
    """Begins as the log's base says. The replay changes it."""

    make: Callable[[str], AgentHost]
    """Makes the host of an agent that begins."""
    load: Callable[[AgentHost], None]
    """Gives a waking agent its state. Blocks."""
    cluster: ClusterIdentity
    asleep: dict[str, AgentSnapshot] = msgspec.field(default_factory=dict)
    """Agents that no record has needed so far."""
    filed: Filed = msgspec.field(default_factory=Filed)
    """More of them."""
    held: Shards = NO_SHARDS
    closed: Shards = NO_SHARDS
    """Those that are about to leave. Messages to them wait for a route."""
    notes: ShardNotes = msgspec.field(default_factory=ShardNotes)
    tokens: list[TokenPair] = msgspec.field(default_factory=list)
    """Outside input with tokens that the base, and agents that came later, had received."""

    def lift(self, agent: str) -> AgentSnapshot | None:
        """The record of a sleeping agent, which sleeps no more. None: it does not sleep."""
        return self.asleep.pop(agent, None) or self.filed.lift(agent)

    def begin(self, agent: str) -> AgentHost:
        """The host of an agent that a logged message begins."""
        host = self.make(agent)
        host.start_fresh(self.cluster)
        host.has_done(self.notes.ledgers(agent))
        return host
