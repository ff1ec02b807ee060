"""The writer of a `KafkaSink` with ``delivery="at-least-once"``. All calls block, and come from one thread.

It needs no transactions, idempotent producer or journal. Records leave in *rounds*, each small enough for one request
per partition, which a broker takes or refuses as a whole. A failed round ends the delivery, so no later record
overtakes one that has to be sent again.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from cleancut.streams.credentials import Redactor
from cleancut.streams.kafka_records import PRODUCER_DEFAULTS, REQUEST_BYTES, TOO_LARGE, OutputRecord, refusal_of
from cleancut.streams.kafka_settings import TIMEOUT_SECONDS, KafkaSettings
from cleancut.streams.kafka_sink_topics import SinkTopics
from participant.machine.outbox import DELIVERED, Receipt
from participant.sinks.base import BatchRefused, SinkError
from protocol.errors import ConfigError
from protocol.outputs.output import FenceState, FencingToken

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from participant.sinks.expiry import Expiry

TOKEN_HEADER: Final = "cleancut-token"  # noqa: S105 - the name of a header
_ACKS: Final = ("acks", "request.required.acks")
_DELIVERY_TIMEOUT: Final = ("delivery.timeout.ms", "message.timeout.ms")
_RECORD_OVERHEAD: Final = 128
"""More than a record's framing and its token."""
_DEFAULTS: Final = {
    **PRODUCER_DEFAULTS,
    # Otherwise the client's own retries could reorder requests.
    "max.in.flight": 1,
}
_LINGER_MS: Final = 1_000
"""A round stays together until its flush, which does not wait for this time."""


def check_plain_settings(settings: KafkaSettings) -> None:
    """Raise `ConfigError` for settings with which outputs would be lost, or never be written."""
    config = settings.common()
    if 0 in _numbers(config, _ACKS):
        raise ConfigError("config", "with acks=0 the broker confirms nothing, so outputs could be lost: remove it")
    if "transactional.id" in config:
        raise ConfigError("config", 'delivery="at-least-once" uses no transactions: remove transactional.id')


def mistake_in_plain_settings(settings: KafkaSettings) -> str:
    """Describe a setting that only the check ``sink-settings`` refuses. Returns "" if there is none."""
    if 1 in _numbers(settings.common(), _ACKS):
        return (
            "with acks=1 only the partition's leader confirms an output, so its crash can lose one that counts as "
            "delivered: remove acks from config="
        )
    if reason := settings.refusal_of_producer(_producer_settings(settings)):
        return f"it can write nothing until config= is corrected: {reason}"
    return ""


def _producer_settings(settings: KafkaSettings) -> dict[str, Any]:
    config = settings.common()
    # The client requires a linger below the delivery timeout, where 0 means that there is none.
    linger_ms = min([_LINGER_MS, *(timeout / 2 for timeout in _numbers(config, _DELIVERY_TIMEOUT) if timeout)])
    return {**_DEFAULTS, "linger.ms": linger_ms, **config, "delivery.report.only.error": False}


def _numbers(config: Mapping[str, Any], aliases: tuple[str, ...]) -> list[int]:
    """Return the whole numbers that are given for a setting, under any of its names."""
    texts = (str(config.get(name)).strip() for name in aliases)
    return [int(match[0]) for text in texts if (match := re.match("[0-9]+", text))]


class PlainKafkaWriter:
    """Writes for one cluster, with the methods of `KafkaWriter`. Only this object refuses older writers."""

    may_be_unsupported = False

    def __init__(self, settings: KafkaSettings, sink: str, topic: str, cluster: str) -> None:
        self.cluster = cluster
        self.topics = SinkTopics(settings, topic, journal="")
        self._settings = settings
        self._sink = sink
        self._topic = topic
        self._fence = FenceState()
        self._producer: Any = None

    def open(self, writer: FencingToken) -> None:
        """Check the fence, and connect if necessary."""
        self._fence.admit(writer, f"sink {self._sink}")
        if self._producer is None:
            self.topics.await_topic()
            self._producer = Producer(_producer_settings(self._settings))

    def deliver(self, writer: FencingToken, records: Mapping[str, OutputRecord]) -> dict[str, Receipt]:
        """Return the receipts by token. A `SinkError` has those of the records that were written."""
        self.open(writer)
        receipts: dict[str, Receipt] = {}
        for round_records in _rounds(records.values()):
            errors = self._write(round_records, receipts)
            outages = [error for error in errors if not refusal_of(self._topic, error)]
            if outages:
                failure = ConnectionError(f"topic {self._topic}: {self._settings.explain(KafkaException(outages[0]))}")
                self.close()
                raise SinkError(self._sink, Redactor(self._settings.secrets).describe(failure), receipts)
            if errors:
                raise BatchRefused(self._sink, refusal_of(self._topic, errors[0]), receipts)
        return receipts

    def _write(self, records: list[OutputRecord], receipts: dict[str, Receipt]) -> list[KafkaError]:
        """Write one round, add its receipts, and return its errors."""
        errors: list[KafkaError] = []

        def report(token: str, error: KafkaError | None, _message: object) -> None:
            if error is None:
                receipts[token] = DELIVERED
            else:
                errors.append(error)

        for output, key, value, own_headers in records:
            headers = [*(own_headers or ()), (TOKEN_HEADER, output.token.encode())]
            on_delivery = partial(report, output.token)
            try:
                self._producer.produce(self._topic, value, key=key, headers=headers, on_delivery=on_delivery)
            except BufferError:
                errors.append(KafkaError(KafkaError._QUEUE_FULL))  # noqa: SLF001 - a public error code
                break
            except KafkaException as error:
                if error.args[0].name() != "MSG_SIZE_TOO_LARGE":
                    errors.append(error.args[0])
                    break
                receipts[output.token] = TOO_LARGE
        unanswered = self._producer.flush(TIMEOUT_SECONDS)
        if unanswered:
            errors.append(KafkaError(KafkaError._TIMED_OUT, "the broker does not answer"))  # noqa: SLF001 - as above
        return errors

    def expire(self, writer: FencingToken, expiry: Expiry) -> bool:
        """Do nothing, since no tokens are stored."""
        del writer, expiry
        return False

    def close(self) -> None:
        """Disconnect, and discard the unsent records, which the outbox still has."""
        if self._producer is not None:
            self._producer.purge(blocking=False)
            self._producer.poll(0)
            self._producer = None


def _rounds(records: Iterable[OutputRecord]) -> Iterator[list[OutputRecord]]:
    current: list[OutputRecord] = []
    room = REQUEST_BYTES
    for record in records:
        size = _size_of(record)
        if current and size > room:
            yield current
            current = []
            room = REQUEST_BYTES
        current.append(record)
        room -= size
    yield current


def _size_of(record: OutputRecord) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in record.headers or ())
    return len(record.key or b"") + len(record.value or b"") + headers + _RECORD_OVERHEAD
