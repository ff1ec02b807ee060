"""Reads MQTT topics with QoS 1 and a persistent session, and acknowledges only what is saved.

A broker drops what exceeds a session's queue, which in mosquitto has 1,000 messages. Those that it has sent do not
count. So the source lets it send as many as MQTT allows, and bounds its memory by not reading from the socket.

Once 1,000 packets wait for a socket, mosquitto *withholds* further ones until the session's next connection. Newer
messages overtake them, which shows as a jump in the packet ids. So a connection is replaced when a backlog ends, in
such a jump or in silence.
"""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from paho.mqtt.client import topic_matches_sub
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.subscribeoptions import SubscribeOptions

from cleancut.streams.base import Queue, QueueSource
from cleancut.streams.credentials import passwords_in
from cleancut.streams.mqtt_connection import TIMEOUT_SECONDS, TOKEN_PROPERTY, Broker, MqttConnection, properties
from cleancut.streams.mqtt_thread import NO_FILTER
from cleancut.streams.records import Record, Route
from participant.sources import SourceHost
from protocol.errors import ConfigError
from protocol.limits import MIB

if TYPE_CHECKING:
    from paho.mqtt.client import MQTTMessage

_WINDOW: Final = 65_535
"""Unacknowledged messages."""
_BATCH: Final = 256
"""Messages that share one sync of the input log."""
_BACKLOG: Final = 500
"""Messages in a row after which some may be withheld. It allows for other packets among mosquitto's 1,000."""
_NEVER_EXPIRES: Final = 0xFFFFFFFF
_PROBE_SECONDS: Final = 0.5
_ARRIVED_BYTES_MAX: Final = 64 * MIB
_MESSAGE_OVERHEAD: Final = 512
"""About what the objects of a message take, so that the limit also bounds empty ones with QoS 0."""
_RECEIVE_SECONDS: Final = 0.25
"""A graceful shutdown waits for a receive to end."""
_IDENTIFIER_MAX: Final = 268_435_455


class MqttSource(QueueSource):
    """Reads topics of an MQTT 5 broker. For the other arguments, see `LogSource`.

    A record's split and key are its topic, and its headers are the user properties.

    Args:
        url: ``mqtt://[user:password@]host:port``, or ``mqtts://`` for TLS.
        topic: A topic filter, or several. They may have wildcards.
        token: Returns a record's idempotency key, since MQTT has no lasting message ids. It is required unless
            `allow_repeats` is set. An `MqttSink` puts one into ``record.headers["cleancut-token"]``.
        allow_repeats: Accept that a message counts twice if the broker sends it again after a crash or a broken
            connection. The messages of an `MqttSink` still count once.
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
        allow_repeats: bool = False,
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
        if type(allow_repeats) is not bool:
            raise ConfigError("allow_repeats", f"must be True or False, got {allow_repeats!r}")
        if token is None and not allow_repeats:
            raise ConfigError(
                "token",
                f"is missing for the source {name}, so a message that the broker sends again would count twice. Pass a "
                "function that returns a record's unique id. For the messages of an MqttSink, that is "
                f"record.headers[{TOKEN_PROPERTY!r}]. If a repeated message does no harm, pass allow_repeats=True",
            )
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
        queue = _Subscription(self._broker, client_id, self._filters)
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


class _Message(NamedTuple):
    """What is kept of a message. Paho's object takes several kilobytes."""

    record: Record
    packet: int
    qos: int
    identifiers: Sequence[int]
    """Those of the subscriptions for which it was sent."""
    size: int


def _kept(message: MQTTMessage) -> _Message:
    headers = {name: text.encode() for name, text in getattr(message.properties, "UserProperty", ())}
    record = Record(message.topic.encode(), bytes(message.payload), message.topic, headers=headers)
    size = len(message.payload) + 2 * len(message.topic) + sum(len(name) + len(data) for name, data in headers.items())
    identifiers = getattr(message.properties, "SubscriptionIdentifier", ())
    return _Message(record, message.mid, message.qos, identifiers, size + _MESSAGE_OVERHEAD)


def _identifier(text: str) -> int:
    """Return the subscription identifier of a filter. The broker marks each message with those that it matches."""
    return 1 + crc32(text.encode()) % _IDENTIFIER_MAX


def _matches(text: str, topic: str) -> bool:
    return topic_matches_sub(text.split("/", 2)[-1] if text.startswith("$share/") else text, topic)


class _Inflow(MqttConnection):
    """A connection, and the messages that it has brought in order."""

    def __init__(self, broker: Broker, client_id: str) -> None:
        super().__init__(broker, client_id)
        self.arrived: deque[_Message] = deque()
        self.bytes_read = 0
        """Only the network thread writes it."""
        self.bytes_taken = 0
        self.is_discarding = False
        """Further messages are left to the next connection, on which the broker sends them again."""
        self.handed_on: list[_Message] = []
        """Those of them with QoS 0, which the broker does not send again."""
        self._bytes_handed_on = 0
        self._in_sequence = 0
        """Messages since the last jump in the packet ids. Some brokers do not number them consecutively."""
        self._last_packet = 0
        self.client.on_message = lambda _client, _data, message: self._add(_kept(message))

    def _add(self, message: _Message) -> None:
        if message.qos:
            if message.packet != self._last_packet % 0xFFFF + 1:
                if self._in_sequence >= _BACKLOG:
                    self.is_discarding = True
                self._in_sequence = 0
            self._last_packet = message.packet
        self._in_sequence += 1
        self.bytes_read += message.size
        if not self.is_discarding:
            self.arrived.append(message)
        elif not message.qos and self._bytes_handed_on < _ARRIVED_BYTES_MAX:
            self._bytes_handed_on += message.size
            self.handed_on.append(message)
        self.notify()

    def take_over(self, closed: _Inflow) -> None:
        """Put what a closed connection has handed on ahead of this one's messages."""
        self.arrived.extendleft(reversed(closed.handed_on))
        self.bytes_taken -= closed._bytes_handed_on

    def has_room(self) -> bool:
        return self.is_discarding or self.bytes_read - self.bytes_taken < _ARRIVED_BYTES_MAX

    def probe(self) -> int:
        """Send a request without an effect, and return its packet id."""
        return self.client.unsubscribe(NO_FILTER)[1] or 0

    async def read_up_to(self, packet: int) -> None:
        """Wait until the broker has handled a request, unless the messages before its answer exceed the memory's limit.

        Mosquitto drops an answer while it withholds messages. The answer to any later request proves as much.
        """
        requests = [packet]
        silent_seconds = 0.0
        while silent_seconds < TIMEOUT_SECONDS:
            bytes_read = self.bytes_read
            with suppress(TimeoutError):
                await self.wait(lambda: any(map(self.has_answered, requests)) or not self.has_room(), _PROBE_SECONDS)
                return
            silent_seconds = silent_seconds + _PROBE_SECONDS if self.bytes_read == bytes_read else 0
            requests.append(self.probe())
        raise TimeoutError(f"the broker has not answered within {TIMEOUT_SECONDS} s")


class _Subscription:
    """Implements `Queue` and `Session`."""

    def __init__(self, broker: Broker, client_id: str, filters: Sequence[str]) -> None:
        self._new_connection = partial(_Inflow, broker, client_id)
        self._connection = self._new_connection()
        self.filters = filters
        self.is_resumed = False
        self._subscribed: dict[int, str] = {}
        """The filters by identifier, oldest first."""
        self._unanswered: dict[int, tuple[str, ...]] = {}
        """The filters of each request to subscribe or unsubscribe, by packet id."""
        self._taken_since_silence = 0
        self._unacknowledged: deque[tuple[_Message, bool]] = deque()
        """Each message, and whether it is a copy for an overlapping filter."""
        self._has_acknowledged = False

    async def open(self) -> None:
        session = properties(PacketTypes.CONNECT, SessionExpiryInterval=_NEVER_EXPIRES, ReceiveMaximum=_WINDOW)
        await self._connection.open(session, self._connection.has_room)
        self.is_resumed = self._connection.is_resumed

    async def subscribe(self, filters: Sequence[str], obsolete: Sequence[str]) -> None:
        connection = self._connection
        # All requests leave together, because a message that arrives between them matches an old and a new filter.
        self._unanswered = {self._request_subscription(text): (text,) for text in filters}
        if obsolete:
            self._unanswered[connection.client.unsubscribe(list(obsolete))[1] or 0] = tuple(obsolete)
        self._subscribed = {_identifier(text): text for text in filters}
        for packet in self._unanswered:
            await connection.read_up_to(packet)
        await self._check_answers()

    async def _check_answers(self) -> None:
        """Raise `ConnectionError` if the broker has refused a change of the filters."""
        for packet in list(filter(self._connection.has_answered, self._unanswered)):
            codes = await self._connection.reason_codes(packet)
            for text, code in zip(self._unanswered.pop(packet), codes, strict=True):
                if text in self.filters and code.value != 1:
                    raise ConnectionError(
                        f"the broker does not grant QoS 1 for {text} ({code}): check its access rules"
                    )
                if code.is_failure:
                    raise ConnectionError(f"the broker does not remove the filter {text} ({code}): check its rules")

    def _request_subscription(self, text: str) -> int:
        # By default, each reconnection would bring the retained messages again.
        options = SubscribeOptions(qos=1, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        marks = None
        if getattr(self._connection.limits, "SubscriptionIdentifierAvailable", True):
            marks = properties(PacketTypes.SUBSCRIBE, SubscriptionIdentifier=_identifier(text))
        return self._connection.client.subscribe(text, options=options, properties=marks)[1] or 0

    def _is_copy(self, message: _Message) -> bool:
        """Whether the broker also sends this message for an older filter."""
        identifiers = message.identifiers
        if len(self._subscribed) == 1 or not identifiers or not self._subscribed.keys() >= set(identifiers):
            return False
        topic = message.record.split
        matching = (identifier for identifier, text in self._subscribed.items() if _matches(text, topic))
        return next(matching, identifiers[0]) not in identifiers

    def is_full(self) -> bool:
        return len(self._connection.arrived) + len(self._unacknowledged) >= _WINDOW or not self._connection.has_room()

    async def receive(self) -> list[Record]:
        connection = self._connection
        with suppress(TimeoutError):
            await connection.wait(lambda: connection.arrived or connection.is_discarding, _RECEIVE_SECONDS)
        if connection.failure:
            raise ConnectionError(connection.failure)  # what has arrived can no longer be acknowledged
        await self._check_answers()
        if not connection.arrived:
            if connection.is_discarding or self._taken_since_silence >= _BACKLOG:
                await self._replace_connection()
            self._taken_since_silence = 0
            return []
        messages = [connection.arrived.popleft() for _ in range(min(_BATCH, len(connection.arrived)))]
        self._taken_since_silence += sum(message.qos > 0 for message in messages)
        connection.bytes_taken += sum(message.size for message in messages)
        connection.resume_reading()
        marked = [(message, self._is_copy(message)) for message in messages]
        self._unacknowledged += marked
        await self.acknowledge(0)
        return [message.record for message, is_copy in marked if not is_copy]

    async def acknowledge(self, count: int) -> None:
        # MQTT requires acknowledgements in the order of arrival, so a copy waits for the messages before it.
        while self._unacknowledged and (count or self._unacknowledged[0][1]):
            message, is_copy = self._unacknowledged.popleft()
            count -= not is_copy
            if message.qos:
                self._connection.client.ack(message.packet, message.qos)
                self._has_acknowledged = True

    async def lag(self) -> None:
        return None

    async def _replace_connection(self) -> None:
        """The new one takes the session over. Without any, mosquitto would count the backlog as a full queue."""
        await self._finish_connection()
        old = self._connection
        self._connection = self._new_connection()
        self._unanswered.clear()
        self._unacknowledged.clear()
        self._has_acknowledged = False
        try:
            await self.open()
        finally:
            await old.close()
        self._connection.take_over(old)
        if not self.is_resumed:
            raise ConnectionError("the broker has lost the session")

    async def close(self) -> None:
        try:
            await self._finish_connection()
        finally:
            await self._connection.close()

    async def _finish_connection(self) -> None:
        """Make a round trip, because closing a socket with unread data makes the broker discard its own unread data."""
        connection = self._connection
        connection.is_discarding = True
        connection.resume_reading()
        if self._has_acknowledged and not connection.failure:
            await connection.read_up_to(connection.probe())
