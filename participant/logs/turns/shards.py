"""Tracks a participant's shards (groups of on-demand agents) while its turn log is replayed.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from participant.agents.admission.backlog import Backlog
from participant.agents.hosting.host import AgentHost
from participant.agents.persistence.shard_notes import ShardNotes
from participant.logs.inputs import InputDigests
from participant.snapshots.filed import SleeperIndex
from protocol.epochs.manifest import AgentSnapshot
from protocol.ids import ClusterIdentity
from protocol.shards import NO_SHARDS, Shards


class ReplayedShards(msgspec.Struct, kw_only=True):
    """Shard state, initialized from the log's base epoch and updated by the replay."""

    make: Callable[[str], AgentHost]
    """Creates an empty host, the runtime object of one agent."""
    load: Callable[[AgentHost], None]
    """Loads a sleeping agent's state from the store into its host. Blocks."""
    cluster: ClusterIdentity
    digests: InputDigests
    backlog: Backlog = msgspec.field(default_factory=Backlog)
    """Messages for agents that no record has needed yet."""
    asleep: dict[str, AgentSnapshot] = msgspec.field(default_factory=dict)
    """Snapshot records of sleeping (unloaded) agents that the replay has not needed yet."""
    filed: SleeperIndex = msgspec.field(default_factory=SleeperIndex)
    """Sleeping agents whose records are on disk instead of in `asleep`."""
    held: Shards = NO_SHARDS
    """The shards that this participant owns."""
    closed: Shards = NO_SHARDS
    """Shards that are being handed over. Messages to them wait for a route."""
    notes: ShardNotes = msgspec.field(default_factory=ShardNotes)
    """Facts that a new agent inherits from its shard, such as a former host's effect ledger that cannot be read."""

    def take(self, agent: str) -> AgentSnapshot | None:
        """Remove and return a sleeping agent's record, or None if the agent is not asleep."""
        return self.asleep.pop(agent, None) or self.filed.take(agent)

    def begin(self, agent: str) -> AgentHost:
        """Create a new on-demand agent for a logged message."""
        host = self.make(agent)
        host.start_fresh(self.cluster)
        host.add_unreachable_ledgers(self.notes.ledgers(agent))
        return host
