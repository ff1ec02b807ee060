"""Publishes one batch of an `MqttSink`, and collects the broker's answers, also those that precede a failure.

Messages leave in *windows*, and the next window waits for all answers to the last. A broker at its rate limit may
refuse a message, discard it without an answer, or close the connection. Each of these ends the delivery.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from paho.mqtt.packettypes import PacketTypes

from cleancut.streams.mqtt_connection import TIMEOUT_SECONDS, TOKEN_PROPERTY, MqttConnection, properties
from participant.machine.outbox import DELIVERED, Outcome, Receipt
from participant.sinks.encoding import BadOutput, Encoder

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.sinks.base import SinkOutput

INVALID: Final = {0x90, 0x95, 0x99}
"""The reason codes that no retry changes: the topic, the size or the payload's format is invalid."""
_NOT_AUTHORIZED: Final = 0x87
_PACKET_OVERHEAD: Final = 64
"""The header and the token of a PUBLISH packet."""
_DISCARDED_SECONDS: Final = 1.0
"""A single message counts as discarded if its answer is this much later than expected. Rate limits are per second."""


class Throttled(ConnectionError):
    """The broker has answered every message, and refused some for now. The connection is still usable."""


class _Sent(NamedTuple):
    output: SinkOutput
    topic: str
    packet: int


class MqttDelivery:
    """One attempt to publish a batch."""

    def __init__(
        self, connection: MqttConnection, encoder: Encoder[tuple[str, bytes]], outputs: Sequence[SinkOutput]
    ) -> None:
        self.receipts: dict[str, Receipt] = {}
        """By token. If `run` has returned, the access rules forbid the topics of the outputs that have none."""
        self._connection = connection
        self._encoder = encoder
        self._outputs = outputs
        self._refusal = ""

    async def run(self, *, one_at_a_time: bool) -> None:
        """Publish the outputs. Raises `ConnectionError`, `TimeoutError`, or the encoder's error in an outage."""
        window = 1 if one_at_a_time else getattr(self._connection.limits, "ReceiveMaximum", 65_535)
        patience: float = TIMEOUT_SECONDS
        for start in range(0, len(self._outputs), window):
            began = time.monotonic()
            await self._publish_window(self._outputs[start : start + window], patience)
            if self._refusal:
                raise Throttled(f"the broker refuses a message ({self._refusal}): check its quotas")
            if one_at_a_time:
                # Giving up too early repeats only one message, whose retry comes first and gets the full time.
                round_trip = time.monotonic() - began
                patience = min(TIMEOUT_SECONDS, round(_DISCARDED_SECONDS + 2 * round_trip, 1))

    async def _publish_window(self, outputs: Sequence[SinkOutput], patience: float) -> None:
        sent: list[_Sent] = []
        try:
            for output in outputs:
                if message := self._publish(output):
                    sent.append(message)  # noqa: PERF401 - an error must leave the earlier ones in the list
        finally:
            await self._await_answers(sent, patience)

    def _publish(self, output: SinkOutput) -> _Sent | None:
        """Send an output, or record why it is refused."""
        try:
            topic, payload = self._encoder.encode(output, self._outputs)
        except BadOutput as error:
            self.receipts[output.token] = Receipt(Outcome.REFUSED, f"topic= or encode= has failed: {error}")
            return None
        limit = getattr(self._connection.limits, "MaximumPacketSize", None)
        if limit is not None and len(payload) + len(topic.encode()) + _PACKET_OVERHEAD > limit:
            self._refuse(output, f"it exceeds the broker's maximum packet size of {limit} bytes")
            return None
        token = properties(PacketTypes.PUBLISH, UserProperty=(TOKEN_PROPERTY, output.token))
        return _Sent(output, topic, self._connection.client.publish(topic, payload, qos=1, properties=token).mid)

    async def _await_answers(self, sent: Sequence[_Sent], patience: float) -> None:
        try:
            for message in sent:
                await self._connection.wait(partial(self._connection.has_answered, message.packet), patience)
        finally:
            await self._record_answers(sent)

    async def _record_answers(self, sent: Sequence[_Sent]) -> None:
        # A message that has overtaken one of its agent and topic is sent again. Otherwise "on, off" would end as "on".
        interrupted: set[tuple[str, str]] = set()
        for output, topic, packet in sent:
            sequence = (output.agent, topic)
            if self._connection.has_answered(packet):
                (code,) = await self._connection.reason_codes(packet)
                if sequence not in interrupted:
                    self._record(output, code)
            if output.token not in self.receipts:
                interrupted.add(sequence)

    def _record(self, output: SinkOutput, code: Any) -> None:  # noqa: ANN401 - paho's type
        if not code.is_failure:
            self.receipts[output.token] = DELIVERED
        elif code.value in INVALID:
            self._refuse(output, f"the broker refuses it: {code}")
        elif code.value != _NOT_AUTHORIZED:
            self._refusal = str(code)

    def _refuse(self, output: SinkOutput, reason: str) -> None:
        self.receipts[output.token] = Receipt(Outcome.REFUSED, reason)
