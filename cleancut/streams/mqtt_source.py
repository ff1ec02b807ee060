"""Reads MQTT topics with QoS 1 and a persistent session, and acknowledges only what is durable."""

from __future__ import annotations

import ssl
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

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
_RECEIVE_SECONDS: Final = 0.5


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
        queue = _Subscription(MqttConnection(self._broker, client_id))
        try:
            await queue.open(self._filters)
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


class _Subscription:
    def __init__(self, connection: MqttConnection) -> None:
        self._connection = connection
        self._arrived: deque[MQTTMessage] = deque()
        self._unacknowledged: deque[MQTTMessage] = deque()
        self._room = threading.Semaphore(4 * _WINDOW)
        self._closed = False
        connection.client.on_message = lambda _client, _data, message: self._add(message)

    async def open(self, filters: list[str]) -> None:
        connection = self._connection
        session = properties(PacketTypes.CONNECT, SessionExpiryInterval=_NEVER_EXPIRES, ReceiveMaximum=_WINDOW)
        await connection.open(session)
        # By default, each reconnection would bring the retained messages again.
        options = SubscribeOptions(qos=1, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        _, packet = connection.client.subscribe([(text, options) for text in filters])
        for text, code in zip(filters, await connection.reason_codes(packet or 0), strict=True):
            if code.value != 1:
                raise ConnectionError(f"the broker does not grant QoS 1 for {text} ({code}): check its access rules")

    def _add(self, message: MQTTMessage) -> None:
        # The window does not apply to QoS 0. Blocking paho's thread leaves those messages with the broker.
        if not message.qos and not self._closed:
            self._room.acquire()
        self._arrived.append(message)
        self._connection.notify()

    async def receive(self) -> list[Record]:
        with suppress(TimeoutError):
            await self._connection.wait(lambda: self._arrived, _RECEIVE_SECONDS)
        if self._connection.failure:
            raise ConnectionError(self._connection.failure)  # what has arrived can no longer be acknowledged
        messages = [self._arrived.popleft() for _ in range(min(_WINDOW, len(self._arrived)))]
        self._unacknowledged += messages
        return [_record(message) for message in messages]

    async def acknowledge(self, count: int) -> None:
        for _ in range(count):
            message = self._unacknowledged.popleft()
            if message.qos:
                self._connection.client.ack(message.mid, message.qos)
            else:
                self._room.release()

    async def lag(self) -> None:
        return None

    async def close(self) -> None:
        self._closed = True
        self._room.release()
        await self._connection.close()
