"""Turns records into messages, within a turn of their reader. No I/O.

Each message's id derives from its record's *token*: source, split and position. Steps and outputs derive their ids
from the message's and the agent's, so they are recognized when the record is read again, but only by the same agent
and in the same batch. A `Plan` records both. A record that new code sends elsewhere is *rerouted*: it becomes a dead
letter unless its source allows that. So do the `Remains` of a batch of which the broker has deleted records.

A record that cannot be routed goes to a second agent, where it fails again and becomes a dead letter. An agent with
too many dead letters stops, which must not happen to the reader. An outage inside ``route`` is not the record's fault,
so it fails the reader's whole turn, which is retried.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote
from zlib import crc32

import msgspec
from blake3 import blake3

from cleancut.streams.plans import Group, Plan
from cleancut.streams.records import Batch, Chunk, Record, Route
from participant import Context, message
from participant.agents.failures.policies import Outage
from protocol.errors import LimitExceeded, NoHost
from protocol.headers import RENUMBERED
from protocol.ids import agent_id
from protocol.system.python_gc import collector_off

if TYPE_CHECKING:
    from cleancut.streams.driver import Driver

_NAME_CHARS_MAX: Final = 100
"""Leaves room for the source and the position in an idempotency key."""
_EXCERPT_BYTES: Final = 1_000
_FORMATTED_BYTES: Final = re.compile(r"\bb'.*'")


@message("source.unreadable")
class Unreadable(msgspec.Struct, frozen=True):
    """A record that could not be routed."""

    record: Record
    token: str
    problem: str = ""
    """Set if no change of the code can make the record readable."""
    is_rerouted: bool = False

    def shortened(self) -> Unreadable:
        """Return a replacement for a message that exceeds the size limit."""
        record = self.record
        excerpt = Record(None, (record.value or b"")[:_EXCERPT_BYTES], record.split, record.position, record.offset)
        return Unreadable(excerpt, self.token, "the record is too large to keep: publish a smaller one, and drop this")


@message("source.remains")
class Remains(msgspec.Struct, frozen=True):
    """What the broker still has of a batch that was read before."""

    records: list[Record]
    token: str
    """That of the whole batch."""
    deleted: int


class Delivery(msgspec.Struct, gc=False):
    """An encoded message, and the records that it was made from. An unreadable record has no agent."""

    records: list[Record]
    agent: str = ""
    message: object = None


class RoutedRead(msgspec.Struct):
    """The messages of one read, which wait in memory while their plan is recorded."""

    plan: Plan
    deliveries: list[Delivery]


def agent_of(route: Route, record: Record) -> str:
    """Return a record's agent, or "" if it is skipped. Raises if it is unreadable."""
    routed = route(record)
    return "" if routed is None else agent_id(_pair(routed)[0])


def fingerprint_of(record: Record) -> tuple[str, int | str, int]:
    """Identify a record between attempts. The content counts too, because a queue's records may have no position."""
    return record.split, record.position, crc32(record.value or b"")


def safe_name(text: str) -> str:
    """Encode any text for use in an agent's name or a token. The result has no spaces or parentheses."""
    name = quote(text, safe=":")
    if len(name) <= _NAME_CHARS_MAX and name.strip("."):
        return name
    return f"{name[:60]}+{blake3(name.encode()).hexdigest(length=16)}"


def dead_letter_agent(reader: str) -> str:
    """Return the agent that keeps a reader's unreadable records."""
    return f"{reader}+unreadable"


def _pair(routed: object) -> tuple[str, object]:
    if isinstance(routed, (tuple, list)) and len(routed) == 2 and isinstance(routed[0], str):
        return routed[0], routed[1]
    raise TypeError(f'route must return ("kind/name", message) or None, got {routed!r:.80}')


def _token_of(prefix: str, positions: Sequence[int | str]) -> str:
    if len(positions) == 1:
        return f"{prefix}{positions[0]}"
    # A batch with other records must have another id, or sinks would drop its outputs as duplicates.
    return f"{prefix}{positions[0]}+{blake3(msgspec.msgpack.encode(positions)).hexdigest(length=8)}"


def _checksum(agent: str) -> int:
    return crc32(agent.encode())


def _positions(records: list[Record]) -> list[int | str]:
    # Without batches there is one, and a comprehension would cost several times as much.
    return [records[0].position] if len(records) == 1 else [record.position for record in records]


def _plan_of(deliveries: Sequence[Delivery], chunk: Chunk) -> Plan:
    checksums = {agent: _checksum(agent) for agent in {delivery.agent for delivery in deliveries}}
    groups: list[Group] = [
        (checksums[delivery.agent], _positions(delivery.records)) for delivery in deliveries if delivery.agent
    ]
    if sum([len(positions) for _, positions in groups]) < len(chunk.records):
        routed = {position for _, positions in groups for position in positions}
        groups.append((None, [record.position for record in chunk.records if record.position not in routed]))
    return Plan.of(groups, chunk.end)


def _batch_of(items: list[Any]) -> object:
    generic: Any = Batch
    return generic[type(items[0])](items)


class Router:
    """Sends the records of one turn."""

    def __init__(self, ctx: Context, driver: Driver[Any]) -> None:
        self._ctx = ctx
        self._driver = driver
        self._route = driver.source.route
        self._outages = driver.outages
        self._batch = driver.source.batch
        self._may_reroute = driver.source.reroute
        self.agents: set[str] = set()
        """Those that have got a message."""

    def send(self, record: Record, token: str) -> None:
        """Send one record, or raise why it is unreadable."""
        if delivery := self._route_one(record):
            self._send(delivery, token)

    def send_or_set_aside(self, record: Record, token: str, earlier_agent: str = "") -> None:
        """Send one record, or make it a dead letter."""
        try:
            delivery = self._route_one(record)
            if delivery is None:
                return
            if self._may_reroute or earlier_agent in {"", delivery.agent}:
                self._send(delivery, token)
            else:
                self._set_aside(Unreadable(record, token, is_rerouted=True))
        except Exception as error:  # noqa: BLE001 - the user's route may raise anything
            self._raise_if_temporary(error, record)
            self._set_aside(Unreadable(record, token))

    def send_remains(self, remains: Remains) -> None:
        """Send them as the batch that they are from, so that its steps are recognized. Its outputs are in doubt."""
        deliveries = self._route_batches(remains.records)
        if len(deliveries) != 1 or not deliveries[0].agent:
            raise ValueError("route no longer gives these records to one agent in one batch: route them as before")
        self._ctx.send_input(deliveries[0].agent, deliveries[0].message, remains.token, ((RENUMBERED, ""),))

    def route_all(self, records: Sequence[Record]) -> list[Delivery]:
        """Make the messages for some records, without sending them."""
        # A read's decoded messages live just long enough to make the collector scan the whole heap again and again.
        with collector_off():
            return self._route_batches(records) if self._batch else self._route_each(records)

    def plan(self, chunk: Chunk) -> RoutedRead:
        """Route the records of one read, and describe the result."""
        with collector_off():
            deliveries = self.route_all(chunk.records)
            return RoutedRead(_plan_of(deliveries, chunk), deliveries)

    def send_all(self, deliveries: list[Delivery], prefix: str) -> None:
        """Send routed messages. `prefix` and a record's position make its token."""
        for delivery in deliveries:
            records = delivery.records
            token = _token_of(prefix, _positions(records))
            if not delivery.agent:
                self._set_aside(Unreadable(records[0], token))
                continue
            try:
                self._send(delivery, token)
            except LimitExceeded, NoHost:
                for record in records:
                    self.send_or_set_aside(record, f"{prefix}{record.position}")

    def send_as_planned(self, records: Sequence[Record], groups: Sequence[Group], prefix: str) -> None:
        """Send records that are read again, in the messages of their first read."""
        remaining = {record.position: record for record in records}
        deliveries = []
        for checksum, positions in groups:
            if checksum is not None:
                found = [remaining.pop(position) for position in positions if position in remaining]
                deliveries += self._route_again(found, checksum, positions, prefix)
        # These were skipped or unreadable. Each goes alone, with the id that a retry of its dead letter has had.
        deliveries += self._route_each(list(remaining.values()))
        deliveries.sort(key=lambda delivery: delivery.records[0].offset)
        self.send_all(deliveries, prefix)

    def _route_again(self, found: list[Record], checksum: int, planned: list[int | str], prefix: str) -> list[Delivery]:
        """Route the records of one planned message. Sets aside those whose steps or outputs could happen again."""
        deliveries = self.route_all(found)
        if self._may_reroute:
            return deliveries
        safe = []
        for delivery in deliveries:
            is_same = _checksum(delivery.agent) == checksum and len(delivery.records) == len(found)
            is_unreadable = not delivery.agent and len(planned) == 1
            if is_unreadable or (is_same and len(found) == len(planned)):
                safe.append(delivery)
            elif is_same:
                remains = Remains(found, _token_of(prefix, planned), len(planned) - len(found))
                self._set_aside_remains(remains, prefix)
            else:
                self._set_aside_rerouted(delivery.records, prefix)
        return safe

    def _route_one(self, record: Record) -> Delivery | None:
        routed = self._route(record)
        if routed is None:
            return None
        self._outages.accepted = record
        agent, content = _pair(routed)
        return self._encode([record], agent, _batch_of([content]) if self._batch else content)

    def _route_each(self, records: Sequence[Record]) -> list[Delivery]:
        deliveries = []
        for record in records:
            try:
                if delivery := self._route_one(record):
                    deliveries.append(delivery)
            except Exception as error:  # noqa: BLE001 - the user's route may raise anything
                self._raise_if_temporary(error, record)
                deliveries.append(Delivery([record]))
        return deliveries

    def _route_batches(self, records: Sequence[Record]) -> list[Delivery]:
        route = self._route
        deliveries = []
        by_agent: dict[str, tuple[list[Record], list[object]]] = {}
        for record in records:
            try:
                routed = route(record)
                if routed is None:
                    continue
                self._outages.accepted = record
                agent, content = routed
                group = by_agent.get(agent)
            except Exception as error:  # noqa: BLE001 - the user's route may raise anything
                self._raise_if_temporary(error, record)
                deliveries.append(Delivery([record]))
                continue
            if group is None:
                group = by_agent[agent] = [], []
            group[0].append(record)
            group[1].append(content)
        for agent, (originals, contents) in by_agent.items():
            start = 0
            for _, same_type in groupby(contents, type):
                items = list(same_type)
                members = originals[start : start + len(items)]
                start += len(items)
                try:
                    deliveries.append(self._encode(members, agent, _batch_of(items)))
                except Exception:  # noqa: BLE001 - routing them one by one finds the records at fault
                    deliveries += self._route_each(members)
        return deliveries

    def _encode(self, records: list[Record], agent: str, content: object) -> Delivery:
        if "'" in agent and _FORMATTED_BYTES.search(agent):
            raise ValueError(f"route has formatted bytes into the name {agent}: decode them, as in record.key.decode()")
        return Delivery(records, agent, self._ctx.encode_input(agent, content))

    def _send(self, delivery: Delivery, token: str) -> None:
        self._ctx.send_input(delivery.agent, delivery.message, token)
        self.agents.add(delivery.agent)

    def _raise_if_temporary(self, error: Exception, record: Record) -> None:
        """Fail the whole turn for an error that will pass. It is then retried, which keeps the order."""
        if isinstance(error, NoHost):
            if error.code != "unknown-kind" or self._driver.expects_hosts:
                raise error
        elif self._outages.must_wait(error, self._route, fingerprint_of(record), self._ctx.turn_id):
            raise Outage(self._driver.note_outage(self._ctx.self_id, error)) from None

    def _set_aside_rerouted(self, records: Sequence[Record], prefix: str) -> None:
        for record in records:
            self._set_aside(Unreadable(record, f"{prefix}{record.position}", is_rerouted=True))

    def _set_aside_remains(self, remains: Remains, prefix: str) -> None:
        try:
            self._ctx.send_input(dead_letter_agent(self._ctx.self_id), remains, f"{remains.token}+remains")
        except LimitExceeded:
            self._set_aside_rerouted(remains.records, prefix)

    def _set_aside(self, unreadable: Unreadable) -> None:
        agent = dead_letter_agent(self._ctx.self_id)
        token = f"{unreadable.token}+unreadable"
        try:
            self._ctx.send_input(agent, unreadable, token)
        except LimitExceeded:
            self._ctx.send_input(agent, unreadable.shortened(), token)
