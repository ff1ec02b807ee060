"""The transactions of a `KafkaSink`. All calls block, and come from one thread.

The outbox keeps an output until it is acknowledged. So no transaction spans an epoch, and none is resumed after a
crash. Each one does this:

1. Append the batch's tokens to the journal, as one record.
2. Read the journal up to that record. With ``read_committed``, this waits until all earlier transactions have ended.
3. Check the fence, write the outputs whose tokens were not there, and commit.

The journal thus orders all writers, and an output is written once even while a replaced worker still delivers it.
The tokens must be in the first record: a writer cannot read beyond its own open transaction.
"""

from __future__ import annotations

import secrets
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import msgspec
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic  # type: ignore[attr-defined]  # documented as public

from cleancut.streams.kafka_journal import Delivered, Entry, JournalIndex, Settled, Writer, decode_entry
from cleancut.streams.kafka_settings import TIMEOUT_SECONDS, KafkaSettings
from participant.sinks.base import Outcome, Receipt, SinkOutput
from protocol.errors import FencedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.sinks.expiry import Expiry
    from protocol.outputs.output import FencingToken

_DIGEST_BYTES: Final = 8
_TOKENS_PER_NOTE: Final = 500


class KafkaWriter:
    """Writes for one cluster. Its index outlasts its connections."""

    def __init__(self, settings: KafkaSettings, sink: str, topic: str, journal: str, cluster: str) -> None:
        self.cluster = cluster
        self._settings = settings
        self._sink = sink
        self._topic = topic
        self._journal = journal
        self._prefix = f"{cluster}/{sink}/".encode()
        self._index = JournalIndex()
        self._applied_offset = -1
        self._producer: Any = None
        self._consumer: Any = None

    def open(self, writer: FencingToken) -> None:
        self._write_entries(writer, {})

    def deliver(
        self,
        writer: FencingToken,
        outputs: Sequence[SinkOutput],
        encode: Callable[[SinkOutput], tuple[bytes | None, bytes | None]],
    ) -> list[Receipt]:
        receipts: dict[str, Receipt] = {}
        records = {}
        digests = {}
        for output in outputs:
            try:
                records[output.token] = encode(output)
            except Exception as error:  # noqa: BLE001 - the user's functions may raise anything
                receipts[output.token] = Receipt(Outcome.REFUSED, f"key= or encode= has raised {error!r}")
            else:
                digests[output.token] = output.digest[:_DIGEST_BYTES]
        with self._transaction(writer, secrets.token_hex(8), Delivered(digests)):
            for token, (key, value) in records.items():
                receipts[token] = self._produce(token, digests[token], key, value)
        return [receipts[output.token] for output in outputs]

    def _produce(self, token: str, digest: bytes, key: bytes | None, value: bytes | None) -> Receipt:
        known = self._index.digest_of(token)
        if known is not None:
            return Receipt(Outcome.DUPLICATE if known == digest else Outcome.DIVERGED)
        try:
            self._producer.produce(self._topic, value, key=key)
        except KafkaException as error:
            if error.args[0].name() != "MSG_SIZE_TOO_LARGE":
                raise
            return Receipt(Outcome.REFUSED, "it is too large: raise message.max.bytes in config= and at the broker")
        return Receipt(Outcome.DELIVERED)

    def expire(self, writer: FencingToken, expiry: Expiry) -> bool:
        """Record settled tokens, and delete some expired ones. Returns whether more may remain."""
        entries = self._index.expired(expiry)
        for start in range(0, len(expiry.tokens), _TOKENS_PER_NOTE):
            tokens = list(expiry.tokens[start : start + _TOKENS_PER_NOTE])
            entries[f"settled/{expiry.epoch}/{tokens[0]}"] = Settled(expiry.epoch, expiry.ancestry.incarnation, tokens)
        if entries:
            self._write_entries(writer, entries)
        return bool(entries)

    def _write_entries(self, writer: FencingToken, entries: dict[str, Entry | None]) -> None:
        with self._transaction(writer, f"writer/{writer.participant}", Writer(*writer)):
            for key, entry in entries.items():
                self._append(key, entry)
        for key, entry in entries.items():
            self._index.apply(key, entry)

    @contextmanager
    def _transaction(self, writer: FencingToken, key: str, first: Entry) -> Iterator[None]:
        try:
            self._index.check(writer, self._sink)
            if self._producer is None:
                self._connect(writer)
            # Catch up first. The open transaction holds up the other writers, and has a time limit.
            while self._apply(self._consumer.poll(0)):
                pass
            self._producer.begin_transaction()
            offset = self._append_now(key, first)
            self._read_journal(offset)
            try:
                self._index.check(writer, self._sink)
            except FencedError:
                self._producer.abort_transaction(TIMEOUT_SECONDS)
                raise
            yield
            self._producer.commit_transaction(TIMEOUT_SECONDS)
            # Everything before it was read, so this writer need not depend on the broker for its own entry.
            self._index.apply(key, first)
            self._applied_offset = offset
        except Exception as error:
            # The next producer ends this transaction, and the journal then shows its outcome.
            self._disconnect()
            if isinstance(error, KafkaException):
                raise ConnectionError(f"topic {self._topic}: {self._settings.explain(error)}") from None
            raise

    def _connect(self, writer: FencingToken) -> None:
        self._prepare_topics()
        self._consumer = Consumer(self._settings.for_consumer(self._sink, reset="earliest"))
        self._consumer.assign([TopicPartition(self._journal, 0, self._index.next_offset or OFFSET_BEGINNING)])
        self._read_journal(None)
        self._index.check(writer, self._sink)  # a zombie must not take the transactional id from its successor
        # A writer that dies in a transaction delays the others until this timeout. The partitioner is that of Java.
        defaults = {"transaction.timeout.ms": 10_000, "partitioner": "murmur2_random"}
        identity = f"cleancut.{self.cluster}.{self._sink}.{writer.participant}"
        self._producer = Producer({**defaults, **self._settings.common(), "transactional.id": identity})
        self._producer.init_transactions(TIMEOUT_SECONDS)

    def _prepare_topics(self) -> None:
        # A broker that creates the journal on first use would give it a retention time, and so lose tokens.
        admin = AdminClient({**self._settings.common(), "allow.auto.create.topics": False})
        try:
            if self._journal not in admin.list_topics(timeout=TIMEOUT_SECONDS).topics:
                journal = NewTopic(self._journal, 1, config={"cleanup.policy": "compact"})
                admin.create_topics([journal], request_timeout=TIMEOUT_SECONDS)[self._journal].result()
            else:
                self._require_compaction(admin)
        except KafkaException as error:
            admin.poll(0)
            if error.args[0].name() != "TOPIC_ALREADY_EXISTS":
                reason = self._settings.explain(error)
                raise ConnectionError(f"cannot open or create the compacted topic {self._journal}: {reason}") from None

    def _require_compaction(self, admin: AdminClient) -> None:
        resource = ConfigResource("topic", self._journal)
        config = admin.describe_configs([resource], request_timeout=TIMEOUT_SECONDS)[resource].result()
        if config["cleanup.policy"].value != "compact":
            raise ValueError(f"topic {self._journal} would lose the sink's tokens: set its cleanup.policy to compact")

    def _append(self, key: str, entry: Entry | None, **options: object) -> None:
        value = None if entry is None else msgspec.msgpack.encode(entry)
        self._producer.produce(self._journal, value, key=self._prefix + key.encode(), partition=0, **options)

    def _append_now(self, key: str, entry: Entry) -> int:
        reports: list[tuple[Any, Any]] = []
        self._append(key, entry, on_delivery=lambda error, message: reports.append((error, message)))
        self._producer.flush(TIMEOUT_SECONDS)
        if not reports:
            raise TimeoutError(f"the broker has not acknowledged a write to {self._journal}")
        error, message = reports[0]
        if error is not None:
            raise KafkaException(error)
        if message.offset() < self._index.next_offset:
            self._index.next_offset = 0
            self._applied_offset = -1
            raise ConnectionError(f"{self._journal} was truncated or created again, and is read from its start")
        return int(message.offset())

    def _read_journal(self, end: int | None) -> None:
        """Read up to an offset, or with None, up to the first open transaction."""
        while end is None or self._index.next_offset < end:
            message = self._consumer.poll(TIMEOUT_SECONDS)
            if not self._apply(message):
                raise TimeoutError(f"another worker's transaction in {self._journal} is open, or the broker is down")
            if end is None and message.error() is not None:
                return

    def _apply(self, message: Any) -> bool:  # noqa: ANN401 - the library's message
        """Add a polled message to the index. Returns whether there was one."""
        if message is None:
            return False
        error = message.error()
        if error is not None:
            if error.name() != "_PARTITION_EOF":
                raise KafkaException(error)
            self._index.next_offset = message.offset()
            return True
        key = message.key() or b""
        if key.startswith(self._prefix) and message.offset() != self._applied_offset:
            value = message.value()
            self._index.apply(key.removeprefix(self._prefix).decode(), decode_entry(value) if value else None)
        self._index.next_offset = message.offset() + 1
        return True

    def _disconnect(self) -> None:
        if self._consumer is not None:
            self._consumer.close()
        self._producer = self._consumer = None

    def close(self) -> None:
        self._disconnect()
        self._index.close()
