"""A sink that writes each output to a Kafka topic once. `cleancut.streams.kafka_writer` has the protocol."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from cleancut.streams.credentials import Redactor
from cleancut.streams.kafka_settings import KafkaSettings, checked_topic
from cleancut.streams.records import to_bytes
from participant.sinks.base import (
    BatchRefused,
    FencingToken,
    OlderIncarnation,
    Receipt,
    SinkError,
    SinkOutput,
    sink_name,
)
from participant.sinks.expiry import Expiry
from participant.sinks.threads import OwnThread
from protocol.control.alerts import UNDERREPLICATED_JOURNAL, Alert
from protocol.errors import ConfigError, FencedError
from protocol.outages import SINK_ATTEMPTS, OutageJudge
from protocol.outputs.output import check_fence

if TYPE_CHECKING:
    from cleancut.streams.kafka_writer import Encoded, KafkaWriter

T = TypeVar("T")


class KafkaSink:
    """Writes each output once, as consumers with ``isolation.level=read_committed`` see it.

    Args:
        name: The sink's name, unique in the cluster.
        servers: ``host:port`` of one or more brokers.
        topic: Where the outputs go.
        config: Settings of librdkafka, such as those for TLS and SASL.
        key: Returns a payload's key. The default is the id of the emitting agent, which keeps its outputs in order.
        encode: Returns a payload's value, or None for a tombstone. By default, bytes and text are written as they are,
            and anything else as JSON.
        headers: Returns a payload's headers, by name. Their values are encoded like ``encode``'s default.
        journal: A compacted topic for the sink's tokens. If it is missing, it is created with the replication of
            ``topic``. Default: ``TOPIC.cleancut``.
    """

    outputs_per_batch = 4_096
    """The most outputs in one transaction, whose commit costs about the same for any number."""

    def __init__(
        self,
        name: str,
        servers: str | Sequence[str],
        *,
        topic: str,
        config: Mapping[str, Any] | None = None,
        key: Callable[[Any], object] | None = None,
        encode: Callable[[Any], bytes | str | None] | None = None,
        headers: Callable[[Any], Mapping[str, object] | None] | None = None,
        journal: str = "",
    ) -> None:
        self.name = sink_name(name)
        self._outages: OutageJudge[SinkOutput] = OutageJudge(SINK_ATTEMPTS)
        self.topic = checked_topic(topic)
        self._journal = checked_topic(journal or f"{topic}.cleancut", "journal")
        self._settings = KafkaSettings("KafkaSink", servers, config)
        if config:
            from cleancut.streams.kafka_writer import check_producer_settings

            check_producer_settings(self._settings)
        for setting, function in (("key", key), ("encode", encode), ("headers", headers)):
            if not callable(function or to_bytes):
                raise ConfigError(setting, "must be a function that takes an output's payload")
        self._key = key
        self._encode = encode or to_bytes
        self._headers = headers
        self._thread = OwnThread(f"sink {name}")
        self._connection: KafkaWriter | None = None
        self._writer: FencingToken | None = None
        self._fence = 0

    @property
    def alert(self) -> Alert | None:
        """Internal: the alert for a journal that has fewer replicas than the topic."""
        connection = self._connection
        problem = "" if connection is None else connection.topics.missing_replicas
        return Alert(kind=UNDERREPLICATED_JOURNAL, detail=f"sink {self.name}: {problem}") if problem else None

    async def open(self, writer: FencingToken) -> None:
        await self._run(writer, lambda connection: connection.open(writer))
        self._writer = writer

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        return await self._run(
            writer, lambda connection: connection.deliver(writer, outputs, self._record_of, self._outages)
        )

    async def raise_fence(self, incarnation: int) -> None:
        """Before `open`, the cluster is not known, and only this object refuses older writers."""
        self._fence = max(self._fence, incarnation)
        if self._writer is not None:
            fence = FencingToken("", incarnation, 0).of(self._writer.cluster)
            with suppress(OlderIncarnation):
                await self._run(fence, lambda connection: connection.open(fence))

    async def expire_tokens(self, expiry: Expiry) -> bool:
        """Delete tokens that no retained epoch needs. Returns whether more may remain."""
        writer = self._writer
        if writer is None:
            raise SinkError(self.name, "it is not open yet")
        try:
            return await self._run(writer, lambda connection: connection.expire(writer, expiry))
        except FencedError as error:
            raise SinkError(self.name, str(error)) from None

    async def close(self) -> None:
        await self._thread.run(self._disconnect)
        self._thread.close()

    def _record_of(self, output: SinkOutput) -> Encoded:
        payload = output.value
        key = output.agent if self._key is None else self._key(payload)
        value = self._encode(payload)
        headers = None if self._headers is None else self._headers(payload)
        return _bytes_or_none(key), _bytes_or_none(value), None if headers is None else _header_list(headers)

    async def _run(self, writer: FencingToken, work: Callable[[KafkaWriter], T]) -> T:
        check_fence(writer, incarnation=self._fence, session=0, where=f"sink {self.name}")
        try:
            return await self._thread.run(lambda: work(self._connection_for(writer.cluster)))
        except (FencedError, BatchRefused):
            raise
        except Exception as error:  # noqa: BLE001 - every failure is retried, and none may show a password
            raise SinkError(self.name, Redactor(self._settings.secrets).describe(error)) from None

    def _connection_for(self, cluster: str) -> KafkaWriter:
        from cleancut.streams.kafka_writer import KafkaWriter

        if self._connection is None or self._connection.cluster != cluster:
            self._disconnect()
            self._connection = KafkaWriter(self._settings, self.name, self.topic, self._journal, cluster)
        return self._connection

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _bytes_or_none(value: object) -> bytes | None:
    return None if value is None else to_bytes(value)


def _header_list(headers: Mapping[Any, object]) -> list[tuple[str, bytes | None]]:
    for name in headers:
        # The client would raise in the middle of a transaction, which would hold up the other outputs.
        if not isinstance(name, str) or not name.isprintable():
            raise TypeError(f"a header's name must be printable text, got {name!r}")
    return [(name, _bytes_or_none(value)) for name, value in headers.items()]
