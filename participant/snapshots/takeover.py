"""Plans which agents and messages a participant loads from an epoch during a restore. No I/O.

Each agent comes from the local snapshot of the participant that hosted it at the cut: state, mailbox, timers and
outputs that waited. Messages in flight to the agent come after its mailbox, one channel after the other, each in its
order. They are in the mailbox before anything newer can arrive. So messages keep their order, wherever sender and
receiver are now.

A local snapshot may also hold messages to agents that its participant did not host. The sender's new host forwards
these, so that they stay ahead of the sender's newer messages. If the sender is unknown, the old participant's
*successor* forwards them: the member with the same name, or else the new host of its first agent, or else the first
member. All participants compute the same successor.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from blake3 import blake3

from participant.agents.messaging.messages import encode_envelope
from protocol.channels.items import KIND_MESSAGE, item_kind, message_payload
from protocol.epochs.contents import decode_channel, decode_envelope
from protocol.epochs.documents import canonical_json
from protocol.restore.renames import renamed_envelope, renamed_ids
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from participant.machine.events import Delivery
    from protocol.epochs.manifest import AgentSnapshot, IncomingCut, Manifest
    from protocol.members import Member


class Numbers(NamedTuple):
    """Seeds for the first message ids of new agents (`protocol.members.Member.fresh`). `rest` is the default."""

    rest: int = 0
    own: Mapping[str, int] = MappingProxyType({})

    @classmethod
    def of(cls, member: Member | None) -> Numbers:
        """The numbers for a member's agents."""
        return cls() if member is None else cls(member.fresh, dict(member.fresh_of))

    def number(self, agent: str) -> int:
        """The number for one agent."""
        return self.own.get(agent, self.rest)


class Plan(NamedTuple):
    """What one participant loads from the epoch's local snapshots."""

    agents: dict[str, tuple[str, ...]]
    """Participant of the epoch -> its agents that are placed here, both sorted."""
    fresh: tuple[str, ...]
    """Agents that are placed here and are not in the epoch."""
    inherits: tuple[str, ...]
    """Participants of the epoch whose successor this participant is."""
    shards: Mapping[str, Shards] = MappingProxyType({})
    """Participant of the epoch -> its shards that are placed here."""
    fresh_shards: Shards = NO_SHARDS
    """Shards that are placed here and are not in the epoch."""

    def sources(self) -> tuple[str, ...]:
        """Participants whose local snapshots are read, sorted."""
        return tuple(sorted({*self.agents, *self.inherits, *self.shards}))


class Placed(msgspec.Struct, frozen=True):
    """A set of agents, given by name or by shard."""

    agents: Container[str]
    shards: Shards

    def __contains__(self, agent: object) -> bool:
        return agent in self.agents or agent in self.shards


def plan(
    me: str, members: Iterable[Member], manifest: Manifest | None, renames: Mapping[str, str] = MappingProxyType({})
) -> Plan:
    """Decide what a participant takes over.

    Args:
        me: The participant's id.
        members: Members of the incarnation that begins, with the agents that are placed on each.
        manifest: The epoch's manifest; None for the start of the cluster.
        renames: Agent's name in the epoch -> its new name. The plan uses the names of the epoch.
    """
    placed: dict[str, str] = {}
    names: set[str] = set()
    mine: tuple[str, ...] = ()
    own = NO_SHARDS
    hosting = set()
    for member in members:
        names.add(member.id)
        placed.update(dict.fromkeys(member.agents, member.id))
        if member.agents or member.hosts:
            hosting.add(member.id)
        if member.id == me:
            mine = member.agents
            own = member.shards
    if manifest is None:
        return Plan({}, tuple(sorted(mine)), (), fresh_shards=own)
    agents: dict[str, tuple[str, ...]] = {}
    inherits = []
    in_epoch: set[str] = set()
    for old in manifest.members:
        if not old.agents and old.participant != me and old.participant in names:
            continue  # it is its own successor
        in_epoch.update(renames.get(agent, agent) for agent in old.agents)
        here = tuple(agent for agent in sorted(old.agents) if placed.get(renames.get(agent, agent)) == me)
        if here:
            agents[old.participant] = here
        # Losing a member without agents causes no rollback, so its inherited messages would be lost. A cluster without
        # an identity keeps the simpler rule, because a stored turn log may start from a restore that used it.
        prefer_hosts = hosting and old.participant not in names and (manifest.identity or old.left)
        candidates = hosting if prefer_hosts else names
        if successor_of(old.participant, renamed_ids(old.agents, renames), candidates, placed) == me:
            inherits.append(old.participant)
    shards = {old.participant: old.shards & own for old in manifest.members if old.shards and own.overlaps(old.shards)}
    fresh = tuple(agent for agent in sorted(mine) if agent not in in_epoch)
    return Plan(agents, fresh, tuple(inherits), shards, own - Shards.union(shards.values()))


def successor_of(participant: str, agents: Iterable[str], members: Collection[str], placed: Mapping[str, str]) -> str:
    """Return the member that forwards an old participant's messages when their sender is unknown."""
    if participant in members:
        return participant
    return next((placed[agent] for agent in agents if agent in placed), min(members))


def messages_to_forward(
    held: Iterable[Delivery], me: str, senders: Mapping[str, str], *, is_successor: bool
) -> list[Delivery]:
    """Select which of an old participant's undelivered messages this participant must forward.

    Args:
        held: These messages, in order.
        me: This participant.
        senders: That participant's agents, by their names in the epoch -> their host now; "": there is none.
        is_successor: Whether this participant is the successor, and sends on messages whose sender is not known.
    """
    forwarded = []
    for delivery in held:
        host = senders.get(delivery[0].source, "")
        if host == me or (is_successor and not host):
            forwarded.append(delivery)
    return forwarded


def in_flight(
    channel: IncomingCut, data: bytes, name: str, *, here: Container[str], theirs: Container[str]
) -> tuple[list[Delivery], list[Delivery]]:
    """Messages of one recorded channel: to agents that are placed here, and to agents that its receiver did not host.

    Args:
        channel: The channel in the receiver's local snapshot.
        data: The recorded items.
        name: Name of the channel, for errors.
        here: Agents of the receiver that are placed here.
        theirs: All agents of the receiver.

    Raises:
        ObjectCorrupt: The recorded items are damaged.
    """
    mine: list[Delivery] = []
    others: list[Delivery] = []
    for item in decode_channel(data, channel.items, name):
        if item_kind(item) != KIND_MESSAGE:
            continue  # markers of epochs that overlapped
        payload = bytes(message_payload(item))
        envelope = decode_envelope(payload, name)
        if envelope.target in here:
            mine.append((envelope, payload))
        elif envelope.target not in theirs:
            others.append((envelope, payload))
    return mine, others


def renamed_delivery(delivery: Delivery, renames: Mapping[str, str]) -> Delivery:
    """A message of the epoch with the agents' new names. It is returned as it is if none of them was renamed."""
    envelope = renamed_envelope(delivery[0], renames)
    return delivery if envelope is delivery[0] else (envelope, encode_envelope(envelope))


def renamed_bytes(data: bytes, renames: Mapping[str, str], name: str) -> bytes:
    """As `renamed_delivery`, for an encoded message."""
    return renamed_delivery((decode_envelope(data, name), data), renames)[1] if renames else data


class StateHash:
    """Digest of all loaded agents, in id order. The same epoch and placement always give the same digest."""

    def __init__(self) -> None:
        self._hasher = blake3(b"cleancut restored state\0")

    def agent(self, snapshot: AgentSnapshot, flying: Iterable[Delivery]) -> None:
        """Add an agent from the epoch, with the messages in flight to it."""
        self._hasher.update(canonical_json(msgspec.to_builtins(snapshot)))
        for _, data in flying:
            self._hasher.update(data)

    def fresh(self, agent: str) -> None:
        """Add a fresh agent."""
        self._hasher.update(f"fresh {agent}\0".encode())

    def digest(self) -> str:
        """The digest over everything so far."""
        return f"b3:{self._hasher.hexdigest()}"
