"""The MQTT transport's client, and its only access to the private names of aiomqtt and paho.

``test_internals.py`` fails if the installed versions lack one of these names.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final, Self

import aiomqtt

from participant.mqtt_workarounds import acknowledge_at_once, allow_byte_order_marks

log = logging.getLogger("cleancut.participant.mqtt")

READ_AT_ONCE: Final = 128
"""Packets read per loop iteration. The stock client needs several iterations per packet, and each may run turns."""


class MqttClient(aiomqtt.Client):
    """An aiomqtt client that reads packets in batches, and exposes broker limits and denied publishes."""

    packet_bytes: int | None = None
    """The Maximum Packet Size in the broker's CONNACK."""

    def __init__(self, *arguments: Any, **more: Any) -> None:  # noqa: ANN401 - as aiomqtt's
        super().__init__(*arguments, **more)
        allow_byte_order_marks()
        self.delivered = False
        """Set whenever a message arrives. The owner may clear it."""
        self.refused: set[str] = set()
        """Topics whose last greeting the broker has refused."""
        self._greetings: dict[int, str] = {}
        """Packet id -> topic, until the PUBACK comes."""
        self._greeting_qos = 1

    async def __aenter__(self) -> Self:
        try:
            return await super().__aenter__()
        except aiomqtt.MqttError, asyncio.CancelledError:
            # aiomqtt leaves the socket open after a CONNACK timeout, and keeps it alive if the CONNACK arrives late.
            self._client.on_disconnect = None  # aiomqtt's callback raises after a cancellation.
            self._client.disconnect()
            raise

    def _on_connect(self, *arguments: Any, **more: Any) -> None:  # noqa: ANN401 - as paho's
        self.packet_bytes = getattr(arguments[-1], "MaximumPacketSize", None)
        # Paho keeps to neither of these limits by itself, and a broker disconnects whoever goes beyond them.
        self._greeting_qos = getattr(arguments[-1], "MaximumQoS", 1)
        self._client._max_inflight_messages = getattr(arguments[-1], "ReceiveMaximum", 20)  # noqa: SLF001 - its setter refuses now
        self._client.loop_read = self._read_many  # type: ignore[method-assign]  # aiomqtt calls it for a readable socket
        super()._on_connect(*arguments, **more)

    def greet(self, topic: str) -> None:
        """Publish an empty payload. If the broker refuses it, that is logged, and noted in `refused`."""
        self._greetings[self._client.publish(topic, b"", qos=self._greeting_qos).mid] = topic

    def _on_publish(self, client: Any, userdata: Any, mid: int, reason_code: Any, properties: Any) -> None:  # noqa: ANN401 - as paho's
        topic = self._greetings.pop(mid, "")
        if not reason_code.is_failure:
            self.refused.discard(topic)
        elif topic not in self.refused:
            self.refused.add(topic)
            log.warning(
                "the MQTT broker refuses our messages to %s (%s); allow them in its access rules", topic, reason_code
            )
        super()._on_publish(client, userdata, mid, reason_code, properties)

    def _read_many(self, max_packets: int = 1) -> Any:  # noqa: ANN401 - as paho's
        code = None
        for _ in range(READ_AT_ONCE):
            waiting = len(self.messages)
            code = type(self._client).loop_read(self._client, max_packets)
            if len(self.messages) == waiting:
                break
            self.delivered = True
        acknowledge_at_once(self.socket())
        return code

    def take_waiting(self) -> list[aiomqtt.Message]:
        """The messages that have been read already."""
        return [self._queue.get_nowait() for _ in range(len(self.messages))]

    @property
    def bytes_remaining(self) -> int:
        """Number of bytes remaining in the packet that is being received."""
        return self._client._in_packet["to_process"]  # noqa: SLF001 - paho does not show it

    def socket(self) -> Any:  # noqa: ANN401 - one of paho's socket types
        """Return the connection's socket, or None if there is no connection."""
        return self._client.socket()
