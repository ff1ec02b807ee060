"""Reads MQTT topics with QoS 1 and a persistent session, and acknowledges only what is saved."""

from __future__ import annotations

import ssl
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from zlib import crc32

from paho.mqtt.client import topic_matches_sub
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.subscribeoptions import SubscribeOptions

from cleancut.streams.base import Queue, QueueSource
from cleancut.streams.credentials import passwords_in
from cleancut.streams.mqtt_connection import TOKEN_PROPERTY, Broker, MqttConnection, properties
from cleancut.streams.records import Record, Route
from participant.sources import SourceHost
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from paho.mqtt.client import MQTTMessage

_WINDOW: Final = 256
"""Unacknowledged messages. They share one sync of the input log."""
_NEVER_EXPIRES: Final = 0xFFFFFFFF
_ARRIVED_MAX: Final = 4 * _WINDOW
_RECEIVE_SECONDS: Final = 0.25
"""A graceful shutdown waits for a receive to end."""
_NO_FILTER: Final = "cleancut/never-subscribed"
_IDENTIFIER_MAX: Final = 268_435_455


class MqttSource(QueueSource):
    """Reads topics of an MQTT 5 broker. For the other arguments, see `LogSource`.

    A record's split and key are its topic, and its headers are the user properties.

    Args:
        url: ``mqtt://[user:password@]host:port``, or ``mqtts://`` for TLS.
        topic: A topic filter, or several. They may have wildcards.
        token: Returns a record's idempotency key. MQTT has no lasting message ids, so without one, a message that is
            redelivered after a crash counts twice. The default is the token that an `MqttSink` has attached.
        client_id: Names the session at the broker. The default has the cluster's identity and the source's name.
        tls: For a private certificate authority or a client certificate.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        topic: str | Sequence[str],
        route: Route,
        token: Callable[[Record], str | bytes | int] | None = None,
        client_id: str = "",
        tls: ssl.SSLContext | None = None,
        reroute: bool = False,
        in_fork: str = "",
    ) -> None:
        super().__init__(name, route=route, reroute=reroute, in_fork=in_fork, secrets=passwords_in(url))
        self._broker = Broker(url, tls)
        self._filters = [topic] if isinstance(topic, str) else list(topic)
        if not self._filters or not all(map(_is_filter, self._filters)):
            raise ConfigError("topic", f"must be topic filters, such as 'shop/+/orders' or 'shop/#'; got {topic!r}")
        if not callable(token or route):
            raise ConfigError("token", "must be a function that takes a record, and returns its unique id")
        self._token = token
        self._client_id = client_id

    def token_of(self, record: Record) -> str:
        if self._token is None:
            return (record.headers.get(TOKEN_PROPERTY) or b"").decode()
        token: object = self._token(record)
        if token in (None, "", b""):
            raise ValueError(f"token= must return the record's unique id, got {token!r}")
        return token.decode(errors="backslashreplace") if isinstance(token, bytes) else str(token)

    async def connect(self, host: SourceHost) -> Queue:
        client_id = self._client_id or f"cleancut-{host.cluster}-{self.name}"
        queue = _Subscription(MqttConnection(self._broker, client_id), self._filters)
        try:
            await queue.open()
        except BaseException:
            await queue.close()
            raise
        return queue


def _is_filter(text: object) -> bool:
    if not isinstance(text, str) or not text:
        return False
    levels = text.split("/")
    return "#" not in levels[:-1] and all(len(level) == 1 for level in levels if "#" in level or "+" in level)


def _record(message: MQTTMessage) -> Record:
    headers = {name: text.encode() for name, text in getattr(message.properties, "UserProperty", ())}
    return Record(message.topic.encode(), bytes(message.payload), message.topic, headers=headers)


def _identifier(text: str) -> int:
    """Return the subscription identifier of a filter. The broker marks each message with those that it matches."""
    return 1 + crc32(text.encode()) % _IDENTIFIER_MAX


def _matches(text: str, topic: str) -> bool:
    return topic_matches_sub(text.split("/", 2)[-1] if text.startswith("$share/") else text, topic)


class _Subscription:
    """Implements `Queue` and `Session`."""

    def __init__(self, connection: MqttConnection, filters: Sequence[str]) -> None:
        self._connection = connection
        self.filters = filters
        self.is_resumed = False
        self._subscribed: dict[int, str] = {}
        """The filters by identifier, oldest first."""
        self._arrived: deque[MQTTMessage] = deque()
        self._unacknowledged: deque[tuple[MQTTMessage, bool]] = deque()
        """Each message, and whether it is a copy for an overlapping filter."""
        self._room = threading.Condition()
        self._has_acknowledged = False
        self._is_receiving = False
        connection.client.on_message = lambda _client, _data, message: self._add(message)

    async def open(self) -> None:
        session = properties(PacketTypes.CONNECT, SessionExpiryInterval=_NEVER_EXPIRES, ReceiveMaximum=_WINDOW)
        await self._connection.open(session)
        self.is_resumed = self._connection.is_resumed

    async def subscribe(self, filters: Sequence[str], obsolete: Sequence[str]) -> None:
        connection = self._connection
        # All requests leave together, because a message that arrives between them matches an old and a new filter.
        packets = {text: self._request_subscription(text) for text in filters}
        removal = connection.client.unsubscribe(list(obsolete))[1] if obsolete else None
        for text, packet in packets.items():
            (code,) = await connection.reason_codes(packet)
            if code.value != 1:
                raise ConnectionError(f"the broker does not grant QoS 1 for {text} ({code}): check its access rules")
        if removal is not None:
            for text, code in zip(obsolete, await connection.reason_codes(removal), strict=True):
                if code.is_failure:
                    raise ConnectionError(f"the broker does not remove the filter {text} ({code}): check its rules")
        self._subscribed = {_identifier(text): text for text in filters}
        self._is_receiving = True

    def _request_subscription(self, text: str) -> int:
        # By default, each reconnection would bring the retained messages again.
        options = SubscribeOptions(qos=1, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        marks = None
        if getattr(self._connection.limits, "SubscriptionIdentifierAvailable", True):
            marks = properties(PacketTypes.SUBSCRIBE, SubscriptionIdentifier=_identifier(text))
        return self._connection.client.subscribe(text, options=options, properties=marks)[1] or 0

    def _add(self, message: MQTTMessage) -> None:
        # The window does not apply to QoS 0. Blocking paho's thread leaves those messages with the broker.
        if not message.qos:
            with self._room:
                self._room.wait_for(lambda: not self._is_receiving or len(self._arrived) < _ARRIVED_MAX)
        self._arrived.append(message)
        self._connection.notify()

    def _is_copy(self, message: MQTTMessage) -> bool:
        """Whether the broker also sends this message for an older filter."""
        identifiers = getattr(message.properties, "SubscriptionIdentifier", ())
        if len(self._subscribed) == 1 or not identifiers or not self._subscribed.keys() >= set(identifiers):
            return False
        matching = (identifier for identifier, text in self._subscribed.items() if _matches(text, message.topic))
        return next(matching, identifiers[0]) not in identifiers

    def is_full(self) -> bool:
        return len(self._arrived) + len(self._unacknowledged) >= _WINDOW

    async def receive(self) -> list[Record]:
        with suppress(TimeoutError):
            await self._connection.wait(lambda: self._arrived, _RECEIVE_SECONDS)
        if self._connection.failure:
            raise ConnectionError(self._connection.failure)  # what has arrived can no longer be acknowledged
        messages = [self._arrived.popleft() for _ in range(min(_WINDOW, len(self._arrived)))]
        with self._room:
            self._room.notify()
        marked = [(message, self._is_copy(message)) for message in messages]
        self._unacknowledged += marked
        await self.acknowledge(0)
        return [_record(message) for message, is_copy in marked if not is_copy]

    async def acknowledge(self, count: int) -> None:
        # MQTT requires acknowledgements in the order of arrival, so a copy waits for the messages before it.
        while self._unacknowledged and (count or self._unacknowledged[0][1]):
            message, is_copy = self._unacknowledged.popleft()
            count -= not is_copy
            if message.qos:
                self._connection.client.ack(message.mid, message.qos)
                self._has_acknowledged = True

    async def lag(self) -> None:
        return None

    async def close(self) -> None:
        self._is_receiving = False
        with self._room:
            self._room.notify()
        try:
            if self._has_acknowledged and not self._connection.failure:
                await self._confirm_acknowledgements()
        finally:
            await self._connection.close()

    async def _confirm_acknowledgements(self) -> None:
        """Make a round trip, because closing a socket with unread data makes the broker discard its own unread data."""
        await self._connection.reason_codes(self._connection.client.unsubscribe(_NO_FILTER)[1] or 0)
