"""A sink that writes outputs to a Kafka topic. `kafka_writer` and `kafka_plain_writer` have the two protocols."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from cleancut.streams.credentials import Redactor
from cleancut.streams.kafka_records import OutputRecord
from cleancut.streams.kafka_settings import UPGRADE_CLIENT, KafkaSettings, checked_topic
from cleancut.streams.records import to_bytes
from participant.sinks.base import (
    FencingToken,
    OlderIncarnation,
    Outcome,
    Receipt,
    SinkError,
    SinkOutput,
    keeps_receipts,
    sink_name,
)
from participant.sinks.encoding import BadOutput, Encoder
from participant.sinks.expiry import Expiry
from participant.sinks.threads import OwnThread
from protocol.control.alerts import UNDERREPLICATED_JOURNAL, Alert
from protocol.errors import ConfigError, FencedError
from protocol.outputs.output import check_fence

if TYPE_CHECKING:
    from cleancut.streams.kafka_plain_writer import PlainKafkaWriter
    from cleancut.streams.kafka_writer import KafkaWriter

_Writer: TypeAlias = "KafkaWriter | PlainKafkaWriter"

_WITHOUT_TRANSACTIONS: Final = 'If these transactions cannot work on this broker, pass delivery="at-least-once"'
_OAUTH_VERSION_MIN: Final = (2, 13)
"""Earlier clients call ``oauth_cb`` only while they are polled, so the sink's blocking calls never get a token."""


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
        delivery: ``at-least-once`` uses neither transactions nor a journal, for brokers on which they cannot work. A
            crash or a restore may then repeat an output. Each copy has the same id in the header ``cleancut-token``.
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
        delivery: Literal["exactly-once", "at-least-once"] = "exactly-once",
    ) -> None:
        self.name = sink_name(name)
        self._encoder = Encoder(self._record_of)
        self.topic = checked_topic(topic)
        self._journal = checked_topic(journal or f"{topic}.cleancut", "journal")
        self._settings = KafkaSettings("KafkaSink", servers, config)
        if delivery not in ("exactly-once", "at-least-once"):
            raise ConfigError("delivery", f"must be 'exactly-once' or 'at-least-once', got {delivery!r}")
        self._uses_transactions = delivery == "exactly-once"
        if journal and not self._uses_transactions:
            raise ConfigError("journal", 'delivery="at-least-once" keeps no journal: omit one of the two')
        self.settings_mistake = ""
        """Internal: what the participant reports at its start, with the check ``sink-settings``."""
        if config:
            self._check_config(config)
        for setting, function in (("key", key), ("encode", encode), ("headers", headers)):
            if not callable(function or to_bytes):
                raise ConfigError(setting, "must be a function that takes an output's payload")
        self._key = key
        self._encode = encode or to_bytes
        self._headers = headers
        self._thread = OwnThread(f"sink {name}")
        self._connection: _Writer | None = None
        self._writer: FencingToken | None = None
        self._fence = 0

    def _check_config(self, config: Mapping[str, Any]) -> None:
        from cleancut.streams.kafka_plain_writer import check_plain_settings, mistake_in_plain_settings
        from cleancut.streams.kafka_writer import check_producer_settings

        if "oauth_cb" in config:
            _require_oauth_support()
        if self._uses_transactions:
            check_producer_settings(self._settings)
        else:
            check_plain_settings(self._settings)
            self.settings_mistake = mistake_in_plain_settings(self._settings)

    @property
    def alert(self) -> Alert | None:
        """Internal: the alert for a journal that has fewer replicas than the topic."""
        connection = self._connection
        problem = "" if connection is None else connection.topics.missing_replicas
        return Alert(kind=UNDERREPLICATED_JOURNAL, detail=f"sink {self.name}: {problem}") if problem else None

    async def open(self, writer: FencingToken) -> None:
        await self._run(writer, lambda connection: connection.open(writer))
        self._writer = writer

    @keeps_receipts
    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        return await self._run(writer, lambda connection: self._deliver(connection, writer, outputs))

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

    def _deliver(self, connection: _Writer, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        receipts: dict[str, Receipt] = {}
        records: dict[str, OutputRecord] = {}
        for output in outputs:
            try:
                records.setdefault(output.token, self._encoder.encode(output, outputs))
            except BadOutput as error:
                receipts[output.token] = Receipt(Outcome.REFUSED, f"key=, encode= or headers= has raised {error}")
        receipts |= connection.deliver(writer, records)
        return [receipts[output.token] for output in outputs]

    def _record_of(self, output: SinkOutput) -> OutputRecord:
        payload = output.value
        key = output.agent if self._key is None else self._key(payload)
        value = self._encode(payload)
        headers = None if self._headers is None else self._headers(payload)
        header_list = None if headers is None else _header_list(headers)
        return OutputRecord(output, _bytes_or_none(key), _bytes_or_none(value), header_list)

    async def _run[T](self, writer: FencingToken, work: Callable[[_Writer], T]) -> T:
        check_fence(writer, incarnation=self._fence, session=0, where=f"sink {self.name}")
        try:
            return await self._thread.run(lambda: work(self._connection_for(writer.cluster)))
        except FencedError, SinkError:
            raise
        except Exception as error:  # noqa: BLE001 - every failure is retried, and none may show a password
            reason = Redactor(self._settings.secrets).describe(error)
            if self._connection is not None and self._connection.may_be_unsupported:
                reason = f"{reason.removesuffix('.')}. {_WITHOUT_TRANSACTIONS}"
            raise SinkError(self.name, reason) from None

    def _connection_for(self, cluster: str) -> _Writer:
        from cleancut.streams.kafka_plain_writer import PlainKafkaWriter
        from cleancut.streams.kafka_writer import KafkaWriter

        if self._connection is None or self._connection.cluster != cluster:
            self._disconnect()
            if self._uses_transactions:
                self._connection = KafkaWriter(self._settings, self.name, self.topic, self._journal, cluster)
            else:
                self._connection = PlainKafkaWriter(self._settings, self.name, self.topic, cluster)
        return self._connection

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _require_oauth_support() -> None:
    from importlib.metadata import version

    installed = version("confluent-kafka")
    if tuple(map(int, installed.split(".")[:2])) < _OAUTH_VERSION_MIN:
        raise ConfigError(
            "config", f"a KafkaSink cannot use oauth_cb with confluent-kafka {installed}: {UPGRADE_CLIENT}"
        )


def _bytes_or_none(value: object) -> bytes | None:
    return None if value is None else to_bytes(value)


def _header_list(headers: Mapping[Any, object]) -> list[tuple[str, bytes | None]]:
    for name in headers:
        # The client would raise in the middle of a transaction, which would hold up the other outputs.
        if not isinstance(name, str) or not name.isprintable():
            raise TypeError(f"a header's name must be printable text, got {name!r}")
    return [(name, _bytes_or_none(value)) for name, value in headers.items()]
