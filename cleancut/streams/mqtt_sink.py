"""A sink that publishes outputs to an MQTT broker, at least once."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from paho.mqtt.packettypes import PacketTypes

from cleancut.streams.credentials import Redactor, passwords_in
from cleancut.streams.mqtt_connection import TOKEN_PROPERTY, Broker, MqttConnection, properties
from cleancut.streams.records import to_bytes
from participant.sinks.base import (
    BatchRefused,
    FencingToken,
    Outcome,
    Receipt,
    SinkError,
    SinkOutput,
    sink_name,
)
from protocol.errors import ConfigError
from protocol.outages import SINK_ATTEMPTS, OutageJudge
from protocol.outputs.output import FenceState

_PACKET_OVERHEAD: Final = 64
"""The header and the token of a PUBLISH packet."""
_INVALID: Final = {0x90, 0x95, 0x99}
"""The reason codes that no retry changes: the topic, the size or the payload's format is invalid."""
_BAD_PACKET: Final = {0x81, 0x82, *_INVALID}
"""The reason codes with which a broker closes the connection over a message. Mosquitto calls one that exceeds its
``message_size_limit`` a protocol error."""
_NOT_AUTHORIZED: Final = 0x87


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
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        topic: str | Callable[[Any], str],
        encode: Callable[[Any], bytes | str] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.name = sink_name(name)
        self._outages: OutageJudge[SinkOutput] = OutageJudge(SINK_ATTEMPTS)
        self._broker = Broker(url, tls)
        self._redactor = Redactor(passwords_in(url))
        self._topic = topic if callable(topic) else _checked_topic(topic)
        self._encode = encode or to_bytes
        if not callable(self._encode):
            raise ConfigError("encode", "must be a function that takes an output's payload")
        self._connection: MqttConnection | None = None
        self._fence = FenceState()
        self._has_published = False
        self._last_delivery_failed = False
        self._lock = asyncio.Lock()
        """Participants in one process may share a sink."""

    async def open(self, writer: FencingToken) -> None:
        await self.deliver(writer, [])

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self._fence.admit(writer, f"sink {self.name}")
        async with self._lock:
            try:
                receipts = await self._publish_all(await self._connect(), outputs)
            except BatchRefused:
                raise
            except Exception as error:  # noqa: BLE001 - every failure is retried, and none may show a password
                self._last_delivery_failed = True
                await self.close()
                raise SinkError(self.name, self._redactor.describe(error)) from None
            self._last_delivery_failed = False
            return receipts

    async def _connect(self) -> MqttConnection:
        if self._connection is None or self._connection.failure:
            await self.close()
            self._connection = MqttConnection(self._broker, "")
            await self._connection.open()
        return self._connection

    async def _publish_all(self, connection: MqttConnection, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        receipts: dict[str, Receipt] = {}
        # A broker that closes the connection with messages unread resets it, and its reason may be lost. Sending one
        # message at a time lets the reason arrive.
        window = 1 if self._last_delivery_failed else getattr(connection.limits, "ReceiveMaximum", 65_535)
        try:
            for start in range(0, len(outputs), window):
                sent = [(output.token, self._publish(connection, output)) for output in outputs[start : start + window]]
                for token, packet in sent:
                    if receipt := await self._receipt(connection, packet):
                        receipts[token] = receipt
        except ConnectionError as error:
            if connection.disconnect_code not in _BAD_PACKET:
                raise
            reason = f"{error}; check the message's size and topic against the broker's limits"
            raise BatchRefused(self.name, reason, receipts) from None
        if all(output.token in receipts for output in outputs):
            return [receipts[output.token] for output in outputs]
        reason = "the broker refuses a message (Not authorized): check its access rules for the topic"
        other_topics_work = callable(self._topic) and self._has_published
        if other_topics_work:
            raise BatchRefused(self.name, reason, receipts)
        raise ConnectionError(reason)

    async def _receipt(self, connection: MqttConnection, packet: int | Receipt) -> Receipt | None:
        """Wait for the broker's answer. None means that its access rules forbid the topic."""
        if isinstance(packet, Receipt):
            return packet
        (code,) = await connection.reason_codes(packet)
        if code.value == _NOT_AUTHORIZED:
            return None
        if code.value in _INVALID:
            return Receipt(Outcome.REFUSED, f"the broker refuses it: {code}")
        if code.is_failure:
            raise ConnectionError(f"the broker refuses a message ({code}): check its quotas")
        self._has_published = True
        return Receipt(Outcome.DELIVERED)

    def _message_of(self, output: SinkOutput) -> tuple[str, bytes]:
        value = output.value
        topic = _checked_topic(self._topic(value)) if callable(self._topic) else self._topic
        return topic, to_bytes(self._encode(value))

    def _publish(self, connection: MqttConnection, output: SinkOutput) -> int | Receipt:
        """Return the packet's id, or a refusal."""
        try:
            topic, payload = self._message_of(output)
        except Exception as error:
            if self._outages.must_wait(error, self._message_of, output.token):
                raise
            return Receipt(Outcome.REFUSED, f"topic= or encode= has failed: {error!r}")
        self._outages.accepted = output
        limit = getattr(connection.limits, "MaximumPacketSize", None)
        if limit is not None and len(payload) + len(topic.encode()) + _PACKET_OVERHEAD > limit:
            return Receipt(Outcome.REFUSED, f"it exceeds the broker's maximum packet size of {limit} bytes")
        token = properties(PacketTypes.PUBLISH, UserProperty=(TOKEN_PROPERTY, output.token))
        return connection.client.publish(topic, payload, qos=1, properties=token).mid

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
