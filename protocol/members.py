"""Cluster members, and their stream positions at the start of their sessions."""

from __future__ import annotations

import msgspec

from protocol.shards import NO_SHARDS, Shards


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """One member of a topology version."""

    id: str
    session: int
    address: str = ""
    agents: tuple[str, ...] = ()
    targets: tuple[str, ...] | None = None
    """Participants it sends to; None: all other members."""
    fresh: int = 0
    """How often its agents restarted from scratch while others continued. Their first message ids derive from it, so
    they differ from earlier ones. A rollback does not change it, so replayed work keeps its ids.
    """
    fresh_of: tuple[tuple[str, int], ...] = ()
    """Per-agent overrides of `fresh`, for agents that moved here or were abandoned individually."""
    line: int = 0
    """Its lineage (`protocol.channels.resumption`): the session in which its streams started; 0 for this one."""
    streams: tuple[StreamEnd, ...] = ()
    """Its stream positions when this session took over; empty if it starts a new lineage."""
    leaving: bool = False
    """It has stopped its agents, to hand them over. The others hold their messages for them."""
    resumed: str = ""
    """Ticket of the last `Resume` command that gave it suspended agents in this incarnation; empty if none."""
    hosts: tuple[str, ...] = ()
    """The kinds of on-demand agents that it hosts."""
    shards: Shards = NO_SHARDS
    releasing: Shards = NO_SHARDS
    """Those of its shards that it has stopped, to hand them over. The others hold their messages for them."""
    drained: bool = False
    """No messages are in flight to the `releasing` shards. The member also holds back its own messages to them."""
    cordoned: bool | msgspec.UnsetType = msgspec.UNSET
    """An operator wants it to have no shards (``cleancut participants drain``)."""
    reserved: Shards | msgspec.UnsetType = msgspec.UNSET
    """The shards that a rebalancing moves to it."""

    def holds(self, agent: str) -> bool:
        """Whether an agent is placed here, by its name or by its shard."""
        return agent in self.shards or agent in self.agents


class StreamEnd(msgspec.Struct, frozen=True, array_like=True):
    """The logged positions of the two streams between a participant and one peer."""

    peer: str
    line: int
    """The peer's lineage."""
    sent: int
    """Number of the last item sent to the peer. Items up to here that are not acknowledged are sent again."""
    received: int
    """Everything from the peer up to this number has been received and logged."""
