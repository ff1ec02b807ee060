"""Turns records into messages, within a turn of their reader. No I/O.

Each message's id derives from its record's *token*: source, split and position. Steps and outputs derive their ids
from the message's, so they are recognized when the record is read again.

A record that cannot be routed goes to a second agent, where it fails again and becomes a dead letter. An agent with
too many dead letters stops, which must not happen to the reader.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import msgspec
from blake3 import blake3

from cleancut.streams.records import Batch, Record
from participant import Context, message
from protocol.errors import LimitExceeded, NoHost

if TYPE_CHECKING:
    from cleancut.streams.driver import Driver

_NAME_CHARS_MAX: Final = 100
"""Leaves room for the source and the position in an idempotency key."""
_EXCERPT_BYTES: Final = 1_000


@message("source.unreadable")
class Unreadable(msgspec.Struct, frozen=True):
    """A record that could not be routed."""

    record: Record
    token: str
    problem: str = ""
    """Set if no change of the code can make the record readable."""

    def shortened(self) -> Unreadable:
        """Return a replacement for a message that exceeds the size limit."""
        record = self.record
        excerpt = Record(None, (record.value or b"")[:_EXCERPT_BYTES], record.split, record.position, record.offset)
        return Unreadable(excerpt, self.token, "the record is too large to keep: publish a smaller one, and drop this")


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
    if isinstance(routed, tuple | list) and len(routed) == 2 and isinstance(routed[0], str):
        return routed[0], routed[1]
    raise TypeError(f'route must return ("kind/name", message) or None, got {routed!r:.80}')


def _batch_of(items: list[Any]) -> object:
    generic: Any = Batch
    return generic[type(items[0])](items)


class Router:
    """Sends the records of one turn."""

    def __init__(self, ctx: Context, driver: Driver[Any]) -> None:
        self._ctx = ctx
        self._driver = driver
        self._route = driver.source.route
        self._batch = driver.source.batch

    def send(self, record: Record, token: str) -> None:
        """Send one record, or raise why it is unreadable."""
        routed = self._route(record)
        if routed is None:
            return
        agent, content = _pair(routed)
        self._ctx.send_input(agent, _batch_of([content]) if self._batch else content, token)
        self._driver.kinds.add(agent.partition("/")[0])

    def send_or_set_aside(self, record: Record, token: str) -> None:
        """Send one record, or make it a dead letter."""
        try:
            self.send(record, token)
        except Exception as error:  # noqa: BLE001 - the user's route may raise anything
            self._set_aside(record, token, error)

    def send_all(self, records: Sequence[Record], prefix: str) -> None:
        """Send the records of one read. `prefix` and a record's position make its token."""
        if self._batch:
            self._send_batches(records, prefix)
            return
        for record in records:
            self.send_or_set_aside(record, f"{prefix}{record.position}")

    def _send_batches(self, records: Sequence[Record], prefix: str) -> None:
        route = self._route
        by_agent: dict[str, tuple[list[Record], list[object]]] = {}
        for record in records:
            try:
                routed = route(record)
                if routed is None:
                    continue
                agent, content = routed
                group = by_agent.get(agent)
            except Exception as error:  # noqa: BLE001 - the user's route may raise anything
                self._set_aside(record, f"{prefix}{record.position}", error)
                continue
            if group is None:
                group = by_agent[agent] = [], []
            group[0].append(record)
            group[1].append(content)
        for agent, (originals, contents) in by_agent.items():
            start = 0
            for _, same_type in groupby(contents, type):
                items = list(same_type)
                self._send_batch(agent, items, originals[start : start + len(items)], prefix)
                start += len(items)

    def _send_batch(self, agent: str, items: list[object], records: list[Record], prefix: str) -> None:
        # A batch with other records must have another id, or sinks would drop its outputs as duplicates.
        token = f"{prefix}{records[0].position}"
        if len(records) > 1:
            positions = msgspec.msgpack.encode([record.position for record in records])
            token += f"+{blake3(positions).hexdigest(length=8)}"
        try:
            self._ctx.send_input(agent, _batch_of(items), token)
        except Exception:  # noqa: BLE001 - sending them one by one finds the records at fault
            for record in records:
                self.send_or_set_aside(record, f"{prefix}{record.position}")
        else:
            self._driver.kinds.add(agent.partition("/")[0])

    def _set_aside(self, record: Record, token: str, error: Exception) -> None:
        if isinstance(error, NoHost) and (error.code != "unknown-kind" or self._driver.expects_hosts):
            raise error  # the whole turn is retried when the host has joined, which keeps the order
        agent = dead_letter_agent(self._ctx.self_id)
        unreadable = Unreadable(record, token)
        try:
            self._ctx.send_input(agent, unreadable, f"{token}+unreadable")
        except LimitExceeded:
            self._ctx.send_input(agent, unreadable.shortened(), f"{token}+unreadable")
