"""A sink that publishes outputs to an MQTT broker, at least once."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from cleancut.streams.credentials import Redactor, passwords_in
from cleancut.streams.mqtt_connection import Broker, MqttConnection
from cleancut.streams.mqtt_delivery import INVALID, MqttDelivery, Throttled
from cleancut.streams.records import to_bytes
from participant.machine.outbox import DELIVERED
from participant.sinks.base import (
    BatchRefused,
    FencingToken,
    Receipt,
    SinkError,
    SinkOutput,
    keeps_receipts,
    sink_name,
)
from participant.sinks.encoding import Encoder
from protocol.errors import ConfigError
from protocol.outputs.output import FenceState
from protocol.system.mqtt_ids import choose_client_id

_BAD_PACKET: Final = {0x81, 0x82, *INVALID}
"""The reason codes with which a broker closes the connection over a message. Mosquitto calls one that exceeds its
``message_size_limit`` a protocol error."""


class MqttSink:
    """Publishes each output with QoS 1, and with its token in the user property ``cleancut-token``.

    A broker can neither deduplicate nor fence, so a crash or a restore may publish an output again, with the same
    token. An `MqttSource` drops such duplicates.

    Args:
        name: The sink's name, unique in the cluster.
        url: ``mqtt://[user:password@]host:port``, or ``mqtts://`` for TLS.
        topic: The topic, or a function that returns a payload's topic.
        encode: Returns a payload's bytes. By default, bytes and text are sent as they are, and anything else as JSON.
        tls: For a private certificate authority or a client certificate.
        client_id: For a broker that admits only certain ids. Each worker needs its own, so ``{worker}`` stands for the
            participant's id. With ``""``, the broker chooses. Default: ``cleancut-CLUSTER-NAME-`` and a random suffix.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        topic: str | Callable[[Any], str],
        encode: Callable[[Any], bytes | str] | None = None,
        tls: ssl.SSLContext | None = None,
        client_id: str | None = None,
    ) -> None:
        self.name = sink_name(name)
        self._encoder = Encoder(self._message_of)
        self._broker = Broker(url, tls)
        self._redactor = Redactor(passwords_in(url))
        self._topic = topic if callable(topic) else _checked_topic(topic)
        self._encode = encode or to_bytes
        if not callable(self._encode):
            raise ConfigError("encode", "must be a function that takes an output's payload")
        if not isinstance(client_id, str | None):
            raise ConfigError("client_id", f"must be text, such as 'shop-{{worker}}'; got {client_id!r}")
        self._client_id = client_id
        self._connection: MqttConnection | None = None
        self._fence = FenceState()
        self._has_published = False
        self._last_delivery_failed = False
        self._lock = asyncio.Lock()
        """Participants in one process may share a sink."""

    async def open(self, writer: FencingToken) -> None:
        await self.deliver(writer, [])

    @keeps_receipts
    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self._fence.admit(writer, f"sink {self.name}")
        async with self._lock:
            try:
                connection = await self._connect(writer)
            except Exception as error:  # noqa: BLE001 - every failure is retried, and none may show a password
                raise await self._failure(error, {}) from None
            return await self._publish_all(connection, outputs)

    async def _connect(self, writer: FencingToken) -> MqttConnection:
        if self._connection is None or self._connection.failure:
            await self.close()
            client_id = choose_client_id(
                self._client_id, cluster=writer.cluster, name=self.name, worker=writer.participant
            )
            self._connection = MqttConnection(self._broker, client_id)
            await self._connection.open()
        return self._connection

    async def _publish_all(self, connection: MqttConnection, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        delivery = MqttDelivery(connection, self._encoder, outputs)
        receipts = delivery.receipts
        try:
            # Sending one message at a time keeps their order at a rate limit. It also lets the reason for a disconnect
            # arrive, which is lost if the broker resets a connection with unread messages.
            await delivery.run(one_at_a_time=self._last_delivery_failed)
        except Exception as error:  # noqa: BLE001 - every failure is retried, and none may show a password
            if isinstance(error, ConnectionError) and connection.disconnect_code in _BAD_PACKET:
                reason = f"{error}; check the message's size and topic against the broker's limits"
                raise BatchRefused(self.name, reason, receipts) from None
            raise await self._failure(error, receipts) from None
        finally:
            self._has_published |= DELIVERED in receipts.values()
        if all(output.token in receipts for output in outputs):
            self._last_delivery_failed = False
            return [receipts[output.token] for output in outputs]
        reason = "the broker refuses a message (Not authorized): check its access rules for the topic"
        other_topics_work = callable(self._topic) and self._has_published
        if other_topics_work:
            raise BatchRefused(self.name, reason, receipts)
        raise await self._failure(ConnectionError(reason), receipts)

    async def _failure(self, error: Exception, receipts: dict[str, Receipt]) -> SinkError:
        """Get ready for the retry, and return the error to raise."""
        self._last_delivery_failed = True
        # Brokers limit the rate of new connections, too.
        if not isinstance(error, Throttled):
            await self.close()
        return SinkError(self.name, self._redactor.describe(error), receipts)

    def _message_of(self, output: SinkOutput) -> tuple[str, bytes]:
        value = output.value
        topic = _checked_topic(self._topic(value)) if callable(self._topic) else self._topic
        return topic, to_bytes(self._encode(value))

    async def raise_fence(self, incarnation: int) -> None:
        """Only this object refuses older writers."""
        self._fence.raise_fence(incarnation)

    async def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()


def _checked_topic(topic: object) -> str:
    is_text = isinstance(topic, str) and topic.isprintable() and 0 < len(topic.encode()) <= 65_535
    if not is_text or "#" in str(topic) or "+" in str(topic):
        raise ConfigError("topic", f"must be printable text without the wildcards + and #, got {topic!r:.80}")
    return str(topic)
