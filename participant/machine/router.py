"""Routes messages: to an agent here, onto the stream to the agent's host, or into a queue if there is no host.

External input with an idempotency key is deduplicated here, at the target's host, regardless of how it arrived.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Final

import msgspec

from participant.logs.inputs import KEY_CONFLICT, came_with_token, digests_as_sent, is_same, message_digest
from participant.machine.events import AnnounceEarly, AnnounceRepeated, DeadLetter, DeliverToAgents, LogSent
from participant.machine.peers import Peer
from participant.snapshots.keys.table import KeyTable
from protocol.channels.items import ITEM_HEADER_BYTES, message_header
from protocol.errors import Overloaded, Refused
from protocol.ids import AgentId, ParticipantId
from protocol.limits import MESSAGE_BYTES_MAX, UNROUTED_BYTES_MAX, UNROUTED_MESSAGES_MAX
from protocol.shards import NO_SHARDS, SHARDS, Shards, shard_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.logs.inputs import InputDigests
    from participant.machine.events import Delivery, Effect
    from participant.machine.streams import Streams
    from protocol.envelope import Envelope
    from protocol.snapshot.topology import Topology

_NOWHERE: Final = object()


class Backlog(msgspec.Struct):
    """The messages that wait for one agent without a host."""

    senders: Counter[str] = msgspec.field(default_factory=Counter)
    """How many of them each agent has sent."""
    size: int = 0
    """Bytes."""


class _ByShard(dict[str, object]):
    """A bounded cache from agent id to its shard's route. Each message needs several lookups.

    Args:
        tables: Kind -> the route of each shard.
        named: Agents of these kinds that belong to no shard.
    """

    _SIZE_MAX = 20_000
    """Enough for the keys of a busy stream. It takes about 2 MB."""

    def __init__(self, tables: dict[str, list[object]], named: frozenset[str] = frozenset()) -> None:
        self._tables = tables
        self._named = named

    def __missing__(self, agent: str) -> object:
        if len(self) >= self._SIZE_MAX:
            self.clear()
        table = self._tables.get(agent.partition("/")[0])
        route = self[agent] = _NOWHERE if table is None or agent in self._named else table[shard_of(agent)]
        return route


class Router:
    """Routes of the current topology, and messages without a route.

    Attributes:
        routes: Named agent -> peer; None: it is hosted here. Missing: nobody hosts it, or no channel leads to its host.
        shards: The shards that are here.
        closed: Local shards that are being handed over. They have no route.
        moving: Shards that have no route until they have another host. They count as `suspended`.
        unrouted: Messages to agents that nobody hosts yet.
        unrouted_bytes: The size of these messages.
        backlogs: The same messages, counted by target.
        suspended: Agents whose host has shut down gracefully or is doing so. Sends to them are exempt from limits.
        kinds: Kinds of agents that are hosted, or that the coordinators know of.
        state_versions: See `TopologyChanged.state_versions`.
        inputs: The idempotency keys that local agents have received, and their replies.
    """

    def __init__(self, streams: Streams, counts: dict[str, int], digests: InputDigests = digests_as_sent) -> None:
        self._streams = streams
        self._counts = counts
        self.routes: dict[str, Peer | None] = {}
        self.unrouted: deque[Delivery] = deque()
        self.unrouted_bytes = 0
        self.backlogs: dict[str, Backlog] = {}
        self.suspended: frozenset[str] = frozenset()
        self.kinds: set[str] = set()
        self.state_versions: dict[str, int] = {}
        self.shards = self.closed = self.moving = NO_SHARDS
        self._by_shard = _ByShard({})
        self.inputs = KeyTable()
        self._digests = digests
        self.before_sending: Callable[[Peer, list[Effect]], None] | None = None
        """Puts a deferred marker onto the stream to a peer. None: no marker is deferred."""

    def enter(self, topology: Topology) -> None:
        """Build the routes of named agents. Call after `Streams.enter`."""
        me = self._streams.participant
        streams = self._streams
        self.routes = {}
        self.kinds.update(agent.partition("/")[0] for agent in (*topology.agents(), *self.suspended))
        for agent in topology.agents():
            host = topology.host_of(agent)
            if host == me:
                self.routes[agent] = None
            elif agent in self.suspended:
                continue
            elif host is not None and (peer := streams.peers.get(host)) is not None and peer.sending is not None:
                self.routes[agent] = peer

    def enter_shards(self, topology: Topology, suspended: Shards) -> None:
        """Build the routes of shards. Call after `enter`."""
        before = self.shards
        moving = [suspended]
        by_shard: dict[str, list[object]] = {}
        for member in (candidate for candidate in topology.members if candidate.hosts):
            peer = self._streams.peers.get(ParticipantId(member.id))
            route: object = _NOWHERE if peer is None or peer.sending is None else peer
            departing = member.shards if member.leaving else member.releasing
            if member.id == self._streams.participant:
                route = None
                departing = member.releasing if member.drained else NO_SHARDS
                self.shards = member.shards
                self.closed = departing
            if departing.masks:
                moving.append(departing)
            if route is _NOWHERE:
                continue
            routable = member.shards - departing if departing else member.shards
            for kind in routable.kinds:
                table = by_shard.get(kind) or by_shard.setdefault(kind, [_NOWHERE] * SHARDS)
                for number in routable.numbers(kind):
                    table[number] = route
        named = frozenset(agent for member in topology.members for agent in member.shards.named)
        self._by_shard = _ByShard(by_shard, named)
        self.moving = Shards.union(moving)
        if gone := before - self.shards:
            self._drop_sent_by(gone)
            self.inputs.release(gone)

    def _drop_sent_by(self, gone: Shards) -> None:
        """Drop unrouted messages sent by departed shards. Their next host sends these ahead of any newer ones."""
        self.unrouted = deque(delivery for delivery in self.unrouted if delivery[0].source not in gone)

    def _find(self, agent: str) -> object:
        route = self.routes.get(agent, _NOWHERE)
        return self._by_shard[agent] if route is _NOWHERE else route

    def peer_of(self, agent: str) -> Peer | None:
        """Return the peer that hosts an agent, or None if the agent is local or has no route."""
        route = self._find(agent)
        return route if isinstance(route, Peer) else None

    def reaches(self, agent: str) -> bool:
        """Whether this agent currently has a route."""
        return self._find(agent) is not _NOWHERE

    def is_here(self, agent: str) -> bool:
        """Whether a message to this agent would be delivered locally, possibly creating the agent."""
        route = self.routes.get(agent, _NOWHERE)
        return route is None or (route is _NOWHERE and self._by_shard[agent] is None)

    def is_moving(self, agent: str) -> bool:
        """Whether an agent is between two hosts."""
        return agent in self.suspended or agent in self.moving

    def has_code_for(self, agent: str, version: int) -> bool:
        """Whether a member that stays has raised the state version of this agent's kind to at least `version`."""
        return self.state_versions.get(agent.partition("/")[0], 0) >= version

    def peers(self) -> Iterable[Peer]:
        """All peers."""
        return self._streams.peers.values()

    def close(self) -> None:
        """Remove all routes."""
        self.routes = {}
        self._by_shard = _ByShard({})

    def send_waiting(self, out: list[Effect]) -> None:
        """Send the messages that waited for a topology. Those that still have no host wait again."""
        waited = self.unrouted
        self.unrouted = deque()
        self.unrouted_bytes = 0
        self.backlogs = {}
        unrouted, _ = self.drop_duplicates(waited, range(len(waited)), out)
        self.send(unrouted, out)

    def wait_first(self, deliveries: Iterable[Delivery]) -> None:
        """Let these messages wait for a topology, ahead of those that wait already."""
        earlier = list(deliveries)
        self.unrouted.extendleft(reversed(earlier))
        for delivery in earlier:
            self._count_waiting(delivery)

    def _count_waiting(self, delivery: Delivery) -> None:
        envelope, data = delivery
        backlog = self.backlogs.get(envelope.target) or self.backlogs.setdefault(envelope.target, Backlog())
        backlog.senders[envelope.source] += 1
        backlog.size += len(data)
        self.unrouted_bytes += len(data)

    def clear(self) -> None:
        """Forget everything, because an incarnation begins."""
        self._counts["items_lost"] += len(self.unrouted)
        self.unrouted.clear()
        self.backlogs = {}
        self.unrouted_bytes = 0
        self.inputs = KeyTable()
        self.shards = self.closed = self.moving = NO_SHARDS
        self.close()

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(
        self, deliveries: Iterable[Delivery], out: list[Effect], *, in_turn: bool = False, source: str = ""
    ) -> None:
        """Route each message to a local agent, a channel or the unrouted queue.

        This is the hottest loop of the send path, so `encode_message_item` is inlined.

        Args:
            deliveries: Messages, decoded and encoded.
            out: Gets the effects.
            in_turn: Turns sent these messages. The records of these turns say where the messages went.
            source: The participant from whose channel they came; empty: they were sent here.
        """
        streams = self._streams
        logged = streams.logged and not in_turn
        here: list[Delivery] = []
        routes = self.routes
        total = 0
        last: Peer | None = None
        last_target = ""
        for delivery in deliveries:
            envelope, data = delivery
            if last is not None and envelope.target == last_target and (size := len(data)) <= MESSAGE_BYTES_MAX:
                # Fast path: same target as the last remote message, so the peer is already marked for flushing.
                last.waiting.append(message_header(size) + data)
                size += ITEM_HEADER_BYTES
                last.waiting_bytes += size
                total += size
                continue
            peer = routes.get(envelope.target, _NOWHERE)
            if peer is _NOWHERE:
                peer = self._by_shard[envelope.target]
            if peer is None:
                here.append(delivery)
                continue
            size = len(data)
            if type(peer) is not Peer or size > MESSAGE_BYTES_MAX:
                if source and self.is_moving(envelope.target):
                    out.append(AnnounceEarly(source=source, message=delivery))
                self._no_route(delivery, out)
                continue
            waiting = peer.waiting
            if not waiting:
                streams.dirty[peer.id] = peer
                if self.before_sending is not None:
                    self.before_sending(peer, out)
            waiting.append(message_header(size) + data)
            if logged:
                assert peer.sending is not None, "a route without a channel"
                number = peer.sending.sent + len(waiting)
                out.append(LogSent(target=peer.id, number=number, item=waiting[-1], message=envelope.id))
            else:
                last = peer
                last_target = envelope.target
            size += ITEM_HEADER_BYTES
            peer.waiting_bytes += size
            total += size
        streams.outgoing_bytes += total
        if here:
            out.append(DeliverToAgents(here, source))

    def _no_route(self, delivery: Delivery, out: list[Effect]) -> None:
        envelope, data = delivery
        if len(data) > MESSAGE_BYTES_MAX:
            reason = f"a message of {len(data)} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes"
        else:
            reason = str(self._no_channel(envelope.target) or "")
        # Dead letters are stored with their sender. If it is remote, queue the message so that epochs include it.
        if reason and self.is_here(envelope.source):
            self._dead_letter(delivery, reason, out)
        else:
            # An accepted message is never dropped. The queue limit only rejects later turns and input.
            self.unrouted.append(delivery)
            self._count_waiting(delivery)

    def _dead_letter(self, delivery: Delivery, reason: str, out: list[Effect]) -> None:
        self._counts["dead_letters"] += 1
        out.append(DeadLetter(message=delivery, reason=reason))

    def refusal(self, target: str, size: int) -> Overloaded | Refused | None:
        """Why a message of this size cannot be accepted now; None: it can."""
        if self.reaches(target) or self.is_moving(target):
            return None
        return self._no_channel(target) or self._queue_full(target, size)

    def _no_channel(self, target: str) -> Refused | None:
        topology = self._streams.topology
        me = self._streams.participant
        host = None if topology is None else topology.host_of(AgentId(target))
        if host is None or self.is_moving(target):
            return None
        return Refused("no-channel", f"{target} is hosted by {host}, to which {me} has no channel")

    def _queue_full(self, target: str, size: int) -> Overloaded | None:
        if len(self.unrouted) >= UNROUTED_MESSAGES_MAX or self.unrouted_bytes + size > UNROUTED_BYTES_MAX:
            waiting = f"{len(self.unrouted)} messages of {self.unrouted_bytes} bytes"
            return Overloaded(f"nobody hosts {target}, and the queue of unrouted messages is full ({waiting})")
        return None

    def mark_ahead(self, deliveries: Iterable[Delivery], out: list[Effect]) -> None:
        """Put the deferred markers that `send` would put ahead of these messages."""
        for envelope, _ in deliveries:
            if self.before_sending is None:
                return
            if type(peer := self._find(envelope.target)) is Peer:
                self.before_sending(peer, out)

    def route(self, deliveries: Iterable[Delivery]) -> list[tuple[str, int, bytes]]:
        """Predict (peer, sequence number, data) for each message of `send`. Local or unrouted: ("", 0, data)."""
        routes: list[tuple[str, int, bytes]] = []
        numbers: dict[ParticipantId, int] = {}
        for envelope, data in deliveries:
            peer = self._find(envelope.target)
            if type(peer) is not Peer or peer.sending is None or len(data) > MESSAGE_BYTES_MAX:
                routes.append(("", 0, data))
                continue
            number = numbers.get(peer.id, peer.sending.sent + len(peer.waiting)) + 1
            numbers[peer.id] = number
            routes.append((peer.id, number, data))
        return routes

    # --- outside input ------------------------------------------------------------------------------------------------

    def is_duplicate(self, message: Envelope) -> bool:
        """Whether this is a duplicate of external input that a local agent has received."""
        if not came_with_token(message.source, message.id) or self.inputs.digest(message.id) is None:
            return False
        return self.is_here(message.target)

    def drop_duplicates(
        self, deliveries: Iterable[Delivery], numbers: Iterable[int], out: list[Effect], *, source: str = ""
    ) -> tuple[list[Delivery], list[int]]:
        """Filter out duplicate external input, and record the rest as received."""
        new_deliveries: list[Delivery] = []
        new_numbers: list[int] = []
        for delivery, number in zip(deliveries, numbers, strict=True):
            if not came_with_token(delivery[0].source, delivery[0].id) or self.is_new(delivery, out, source=source):
                new_deliveries.append(delivery)
                new_numbers.append(number)
        return new_deliveries, new_numbers

    def is_new(self, delivery: Delivery, out: list[Effect], *, source: str = "") -> bool:
        """Deduplicate one input with an idempotency key. A key reused with other content yields a dead letter."""
        message = delivery[0]
        if not self.is_here(message.target):
            return True
        known = self.inputs.digest(message.id)
        if known is None:
            self.inputs.add(message.id, message.target, message_digest(message, self._digests), forwarded=bool(source))
            return True
        self._counts["inputs_repeated"] += 1
        out.append(AnnounceRepeated(source=source, message=delivery))
        if not is_same(known, *self._digests(message.target, message.type, message.version, message.body, old=True)):
            self._dead_letter(delivery, KEY_CONFLICT, out)
        return False
