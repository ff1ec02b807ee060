"""Topology: members, channels, the host of each agent, and who must start an epoch.

One topology version is a frozen document from the ledger, and everything here is a function of it. A member has a
channel to each of its targets that is a member, and none to itself. What it sends to itself goes into its mailbox and
is part of its local state. A participant that names itself as a target is refused: it would wait for a marker that
nobody sends.

An epoch can end only if everybody takes part (Chandy & Lamport 1985, section 3.3, termination). So each participant
must get the start command, or be reachable by markers from one that does. ``all`` works for any graph. ``minimal`` is
one participant of each source component: a strongly connected component that no channel from outside leads into.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter, countOf
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from protocol.errors import ConfigError, IllegalName
from protocol.ids import AgentId, ChannelId, ParticipantId, TopologyVersion
from protocol.members import Member

if TYPE_CHECKING:
    from networkx import DiGraph

    Graph: TypeAlias = DiGraph[ParticipantId]
else:
    Graph = Any  # networkx takes longer to load than all the rest, and few need it


def check_targets(participant: str, targets: Iterable[str] | None) -> None:
    """Validate a participant's targets at registration.

    Raises:
        IllegalName: The participant is its own target.
    """
    if targets is not None and participant in targets:
        raise IllegalName("channel", f"{participant}->{participant}")


@dataclass(frozen=True, slots=True)
class Topology:
    """One version of the member list.

    Answers come in sorted order, whatever the order of `members`: the same version gives the same bytes everywhere.
    """

    version: TopologyVersion
    members: tuple[Member, ...]
    _by_id: dict[ParticipantId, Member] = field(init=False, repr=False, compare=False)
    _targets: dict[ParticipantId, tuple[str, ...] | None] = field(init=False, repr=False, compare=False)
    """Declared targets, which need not be members; None: all the others."""
    _hosts: dict[AgentId, ParticipantId] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Check and index.

        Raises:
            ConfigError: Two members have one id, or host one agent, or a member is its own target (`IllegalName`).
        """
        by_id: dict[ParticipantId, Member] = {}
        hosts: dict[AgentId, ParticipantId] = {}
        taken: dict[str, int] = {}  # plain bit masks, because every member runs this loop for every topology
        for member in sorted(self.members, key=attrgetter("id")):
            participant = ParticipantId(member.id)
            if participant in by_id:
                raise ConfigError("topology", f"two members are called {member.id!a}")
            check_targets(member.id, member.targets)
            by_id[participant] = member
            for kind, mask in member.shards.bits.items():
                others = taken.get(kind, 0)
                if mask & others:
                    raise ConfigError("topology", f"shards of {kind} are hosted by {participant} and by another member")
                taken[kind] = others | mask
            for agent in member.agents:
                host = hosts.setdefault(AgentId(agent), participant)
                if host != participant:
                    raise ConfigError("topology", f"agent {agent!a} is hosted by {host} and by {participant}")
        targets = {participant: member.targets for participant, member in by_id.items()}
        # A frozen dataclass is set up once, here; nothing writes to it later.
        object.__setattr__(self, "_by_id", by_id)
        object.__setattr__(self, "_targets", targets)
        object.__setattr__(self, "_hosts", hosts)

    def participants(self) -> tuple[ParticipantId, ...]:
        """Ids of all members, sorted."""
        return tuple(self._by_id)

    def member(self, participant: ParticipantId) -> Member | None:
        """The member of this id, or None."""
        return self._by_id.get(participant)

    def channels(self) -> tuple[ChannelId, ...]:
        """All channels, sorted by source, then target."""
        return tuple(channel for participant in self._by_id for channel in self.outgoing(participant))

    def outgoing(self, participant: ParticipantId) -> tuple[ChannelId, ...]:
        """Channels from a member, sorted by target; none for a non-member."""
        return tuple(ChannelId(participant, target) for target in self.targets_of(participant))

    def incoming(self, participant: ParticipantId) -> tuple[ChannelId, ...]:
        """Channels to a member, sorted by source; none for a non-member."""
        return tuple(ChannelId(source, participant) for source in self.sources_of(participant))

    def targets_of(self, participant: ParticipantId) -> tuple[ParticipantId, ...]:
        """Members to which a member has a channel, sorted; none for a non-member."""
        if participant not in self._by_id:
            return ()
        targets = self._targets[participant]
        if targets is None:
            return self._others(participant)
        return tuple(sorted(self._by_id.keys() & targets))

    def sources_of(self, participant: ParticipantId) -> tuple[ParticipantId, ...]:
        """Members that have a channel to a member, sorted; none for a non-member."""
        if participant not in self._by_id:
            return ()
        if self._is_full():
            return self._others(participant)
        return tuple(
            other
            for other, targets in self._targets.items()
            if other != participant and (targets is None or participant in targets)
        )

    def has_channel(self, channel: ChannelId) -> bool:
        """Whether this channel is one of the topology's."""
        source, target = channel
        return source in self._by_id and target in self._by_id and self._sends(source, target)

    def host_of(self, agent: AgentId) -> ParticipantId | None:
        """The member that hosts an agent, or None."""
        by_shard = (name for name, member in self._by_id.items() if member.hosts and agent in member.shards)
        return self._hosts.get(agent) or next(by_shard, None)

    def agents(self) -> tuple[AgentId, ...]:
        """Ids of all agents that are placed by name, sorted."""
        return tuple(sorted(self._hosts))

    def graph(self) -> Graph:
        """The channels as a directed graph."""
        # Takes 100 ms to import, so it is imported only for a graph.
        import networkx as nx

        graph: Graph = nx.DiGraph()
        graph.add_nodes_from(self._by_id)
        graph.add_edges_from(self.channels())
        return graph

    def components(self) -> tuple[tuple[ParticipantId, ...], ...]:
        """Strongly connected components, each sorted, by their first members."""
        if self._is_full():
            return (self.participants(),) if self._by_id else ()
        import networkx as nx

        return tuple(sorted(tuple(sorted(component)) for component in nx.strongly_connected_components(self.graph())))

    def source_components(self) -> tuple[tuple[ParticipantId, ...], ...]:
        """Strongly connected components into which no channel leads from outside, in the order of `components`."""
        components = self.components()
        if len(components) < 2:
            return components
        component_of = {participant: index for index, component in enumerate(components) for participant in component}
        entered = {
            component_of[target] for source, target in self.channels() if component_of[source] != component_of[target]
        }
        return tuple(component for index, component in enumerate(components) if index not in entered)

    def starters(self, mode: Literal["all", "minimal"] = "all") -> tuple[ParticipantId, ...]:
        """Who must get the start command so that every member takes part.

        Args:
            mode: ``all`` members, or ``minimal``: the first of each source component.

        Returns:
            Sorted. Every member can be reached from one of them.
        """
        if mode == "all":
            return self.participants()
        return tuple(sorted(component[0] for component in self.source_components()))

    def _others(self, participant: ParticipantId) -> tuple[ParticipantId, ...]:
        others = list(self._by_id)
        others.remove(participant)
        return tuple(others)

    def _sends(self, source: ParticipantId, target: ParticipantId) -> bool:
        targets = self._targets[source]
        return source != target and (targets is None or target in targets)

    def _is_full(self) -> bool:
        """Whether every member sends to every other. It is known without checking each channel."""
        return countOf(self._targets.values(), None) == len(self._targets)
