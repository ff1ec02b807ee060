"""The transactions of a `KafkaSink`. All calls block, and come from one thread.

The outbox keeps an output until it is acknowledged. So no transaction spans an epoch, and none is resumed after a
crash. Each one does this:

1. Write the outputs whose tokens are not in the journal, and append those tokens to the journal as one record.
2. Read the journal up to that record. With ``read_committed``, this waits until all earlier transactions have ended.
3. Abort if that has shown a newer writer, or one of the tokens. Otherwise commit.

The journal thus orders all writers, and an output is written once even while a replaced worker still delivers it.
The tokens must be in the first record: a writer cannot read beyond its own open transaction. Only the third step needs
a writer's turn, so writers send their outputs at the same time.
"""

from __future__ import annotations

import secrets
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

from cleancut.streams.kafka_journal import Delivered, Entry, JournalIndex, Settled, Writer, decode_entry
from cleancut.streams.kafka_records import PRODUCER_DEFAULTS, TOO_LARGE, OutputRecord, refusal_of
from cleancut.streams.kafka_settings import TIMEOUT_SECONDS, KafkaSettings
from cleancut.streams.kafka_sink_topics import SinkTopics
from participant.machine.outbox import DELIVERED, DUPLICATE
from participant.sinks.base import BatchRefused, Outcome, Receipt
from protocol.errors import ConfigError, FencedError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.sinks.expiry import Expiry
    from protocol.outputs.output import FencingToken

_DIGEST_BYTES: Final = 8
_TOKENS_PER_NOTE: Final = 500
_POLL_SECONDS: Final = 0.002
"""How often a writer that waits for its turn looks at its position in the journal."""
_FLUSH_SECONDS: Final = 0.05
_ABORT_SECONDS: Final = 0.2
_PRODUCER_DEFAULTS: Final = {
    # A writer that dies in a transaction delays the others for this long.
    "transaction.timeout.ms": 10_000,
    **PRODUCER_DEFAULTS,
}


def check_producer_settings(settings: KafkaSettings) -> None:
    """Raise `ConfigError` for settings that rule out transactions, such as ``acks=1``."""
    if reason := settings.refusal_of_producer(_producer_settings(settings, "check")):
        raise ConfigError("config", f"a KafkaSink writes in transactions, so remove this setting: {reason}")


def _producer_settings(settings: KafkaSettings, identity: str) -> dict[str, Any]:
    return {**_PRODUCER_DEFAULTS, **settings.common(), "transactional.id": identity}


def _digest_of(record: OutputRecord) -> bytes:
    return record.output.digest[:_DIGEST_BYTES]


def _writer_entry(writer: FencingToken) -> tuple[str, Entry]:
    return f"writer/{writer.participant}", Writer(*writer)


class KafkaWriter:
    """Writes for one cluster. Its index outlasts its connections."""

    def __init__(self, settings: KafkaSettings, sink: str, topic: str, journal: str, cluster: str) -> None:
        self.cluster = cluster
        self.topics = SinkTopics(settings, topic, journal)
        self._settings = settings
        self._sink = sink
        self._topic = topic
        self._journal = journal
        self._prefix = f"{cluster}/{sink}/".encode()
        self._index = JournalIndex()
        self._next_offset = 0
        """Everything before this offset of the journal was read."""
        self._applied_offsets: set[int] = set()
        """This writer's own records that are in the index, and have not been read back yet."""
        self._uncontested_offset = -1
        """The offset of the next record, if nobody else writes to the journal first."""
        self._has_committed = False
        self._producer: Any = None
        self._consumer: Any = None

    @property
    def may_be_unsupported(self) -> bool:
        """Whether the broker answers, but no transaction has worked yet. One that cannot run them does not say so."""
        return self.topics.has_found_topic and not self._has_committed

    def open(self, writer: FencingToken) -> None:
        self._write_entries(writer, {})

    def deliver(self, writer: FencingToken, records: Mapping[str, OutputRecord]) -> dict[str, Receipt]:
        written = None
        # Each repetition finds more of the tokens in the journal, so this ends.
        while written is None:
            with self._connected(writer):
                written = self._write_outputs(writer, records)
        return written

    def _write_outputs(self, writer: FencingToken, records: Mapping[str, OutputRecord]) -> dict[str, Receipt] | None:
        """Run one transaction. Returns None if it was aborted, because another writer had one of its outputs."""
        known = self._index.digests_of(records)
        receipts: dict[str, Receipt] = {}
        self._producer.begin_transaction()
        try:
            for token, record in records.items():
                if token in known:
                    receipts[token] = DUPLICATE if known[token] == _digest_of(record) else Receipt(Outcome.DIVERGED)
                else:
                    receipts[token] = self._produce(record)
            # The token of a refused output stays out of the journal, or its retry would count as a duplicate.
            new = {token: _digest_of(records[token]) for token in records if receipts[token] is DELIVERED}
            # An entry without tokens would never expire.
            key, entry = (secrets.token_hex(8), Delivered(new)) if new else _writer_entry(writer)
            offset = self._await_turn(writer, key, entry)
            others_have_written = offset != self._uncontested_offset
            if others_have_written and self._index.digests_of(new):
                self._producer.abort_transaction(TIMEOUT_SECONDS)
                return None
            self._commit(offset, key, entry)
        except KafkaException as error:
            # Once a record has failed, the others fail with errors that do not say why.
            cause = self._first_failure() or error.args[0]
            reason = refusal_of(self._topic, cause)
            if not reason:
                raise KafkaException(cause) from None
            # After a refusal, the client's abort may hang, and its next transaction would skip sequence numbers.
            with suppress(KafkaException):
                self._producer.abort_transaction(_ABORT_SECONDS)
            self._start_producer(writer)
            raise BatchRefused(self._sink, reason) from None
        return receipts

    def _produce(self, record: OutputRecord) -> Receipt:
        _, key, value, headers = record
        try:
            self._producer.produce(self._topic, value, key=key, headers=headers)
        except KafkaException as error:
            if error.args[0].name() == "MSG_SIZE_TOO_LARGE":
                return TOO_LARGE
            raise
        return DELIVERED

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
        first_key, first = _writer_entry(writer)
        with self._connected(writer):
            self._producer.begin_transaction()
            offset = self._await_turn(writer, first_key, first)
            for key, entry in entries.items():
                self._append(key, entry)
            self._commit(offset, first_key, first)
        for key, entry in entries.items():
            self._index.apply(key, entry)

    # --- transactions -------------------------------------------------------------------------------------------------

    @contextmanager
    def _connected(self, writer: FencingToken) -> Iterator[None]:
        """Get ready for a transaction, and disconnect if its outcome is unknown."""
        try:
            self._index.check(writer, self._sink)
            if self._producer is None:
                self._connect(writer)
            self.topics.recheck(self._producer)
            # Catch up first. The open transaction holds up the other writers, and has a time limit.
            while self._apply(self._consumer.poll(0)):
                pass
            self._index.check(writer, self._sink)
            yield
        except BatchRefused:
            raise
        except Exception as error:
            # The next producer ends this transaction, and the journal then shows its outcome.
            self._disconnect()
            if isinstance(error, KafkaException):
                raise ConnectionError(f"topic {self._topic}: {self._settings.explain(error)}") from None
            raise

    def _await_turn(self, writer: FencingToken, key: str, first: Entry) -> int:
        """Append a transaction's first record, and wait until the index has all earlier ones. Returns its offset."""
        offset = self._append_now(key, first)
        if offset != self._uncontested_offset:
            self._read_up_to(offset)
        try:
            self._index.check(writer, self._sink)
        except FencedError:
            self._producer.abort_transaction(TIMEOUT_SECONDS)
            raise
        return offset

    def _commit(self, offset: int, key: str, first: Entry) -> None:
        self._producer.commit_transaction(TIMEOUT_SECONDS)
        self._has_committed = True
        # The index has everything before this entry, so this writer need not wait to read it back.
        self._index.apply(key, first)
        self._applied_offsets.add(offset)
        # The transaction's marker takes one offset.
        self._uncontested_offset = offset + 2

    def _append(self, key: str, entry: Entry | None, **options: object) -> None:
        value = None if entry is None else msgspec.msgpack.encode(entry)
        self._producer.produce(self._journal, value, key=self._prefix + key.encode(), partition=0, **options)

    def _append_now(self, key: str, entry: Entry) -> int:
        reports: list[tuple[Any, Any]] = []
        self._append(key, entry, on_delivery=lambda error, message: reports.append((error, message)))
        deadline = time.monotonic() + TIMEOUT_SECONDS
        # Once a record has failed, the client may neither send nor fail the others.
        while self._producer.flush(_FLUSH_SECONDS) or not reports:
            if (failure := self._first_failure()) is not None:
                raise KafkaException(failure)
            if time.monotonic() > deadline:
                raise TimeoutError(f"the broker has not acknowledged the writes to {self._topic} and {self._journal}")
        error, message = reports[0]
        if error is not None:
            raise KafkaException(error)
        if message.offset() < max(self._next_offset, self._uncontested_offset):
            self._next_offset = 0
            raise ConnectionError(f"{self._journal} was truncated or created again, and is read from its start")
        return int(message.offset())

    def _first_failure(self) -> Any:  # noqa: ANN401 - the library's KafkaError
        """Return the error that has made the open transaction fail, if there is one."""
        # The client has no call that asks for it. This one is invalid in a transaction, so it changes nothing.
        try:
            self._producer.begin_transaction()
        except KafkaException as error:
            if error.args[0].txn_requires_abort() or error.args[0].fatal():
                return error.args[0]
        return None

    # --- the journal --------------------------------------------------------------------------------------------------

    def _read_committed(self) -> None:
        """Read up to the first open transaction."""
        while True:
            message = self._consumer.poll(TIMEOUT_SECONDS)
            if not self._apply(message):
                raise TimeoutError(f"the broker does not answer a read of {self._journal}")
            if message.error() is not None and message.error().name() == "_PARTITION_EOF":
                return

    def _read_up_to(self, end: int) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._next_offset < end:
            if self._apply(self._consumer.poll(_POLL_SECONDS)):
                deadline = time.monotonic() + TIMEOUT_SECONDS
                continue
            # A transaction's marker is no message, and the broker holds back the empty fetch that would report the
            # journal's end. Only the position shows at once that the marker was passed.
            (position,) = self._consumer.position([TopicPartition(self._journal, 0)])
            self._next_offset = max(self._next_offset, position.offset)
            if time.monotonic() > deadline:
                raise TimeoutError(f"an open transaction blocks the reading of {self._journal}, or the broker is down")

    def _apply(self, message: Any) -> bool:  # noqa: ANN401 - the library's message
        """Add a polled message to the index. Returns whether there was one."""
        if message is None:
            return False
        error = message.error()
        if error is not None:
            if error.name() == "_PARTITION_EOF":
                self._next_offset = message.offset()
            # The client looks up the coordinator of its group, although it never joins that group.
            elif error.name() != "GROUP_AUTHORIZATION_FAILED":
                raise KafkaException(error)
            return True
        key = message.key() or b""
        if message.offset() in self._applied_offsets:
            self._applied_offsets.remove(message.offset())
        elif key.startswith(self._prefix):
            value = message.value()
            self._index.apply(key.removeprefix(self._prefix).decode(), decode_entry(value) if value else None)
        self._next_offset = message.offset() + 1
        return True

    # --- the connection -----------------------------------------------------------------------------------------------

    def _connect(self, writer: FencingToken) -> None:
        self.topics.prepare()
        self._consumer = Consumer(self._settings.for_consumer(self._sink, reset="earliest"))
        self._consumer.assign([TopicPartition(self._journal, 0, self._next_offset or OFFSET_BEGINNING)])
        self._read_committed()
        self._start_producer(writer)

    def _start_producer(self, writer: FencingToken) -> None:
        """Take over the transactional id, which aborts any transaction that is open under it."""
        self._index.check(writer, self._sink)  # a zombie must not take the transactional id from its successor
        identity = f"cleancut.{self.cluster}.{self._sink}.{writer.participant}"
        self._producer = Producer(_producer_settings(self._settings, identity))
        try:
            # Without a connection, the client would look for its coordinator only half a second later.
            self._producer.list_topics(self._journal, timeout=TIMEOUT_SECONDS)
            self._producer.init_transactions(TIMEOUT_SECONDS)
        except KafkaException as error:
            raise ConnectionError(f"cannot begin transactions: {self._why_no_transactions(error)}") from None

    def _why_no_transactions(self, error: KafkaException) -> str:
        cause = error.args[0]
        if cause.name() == "TRANSACTIONAL_ID_AUTHORIZATION_FAILED":
            return "the sink's user needs the right Write on transactional ids with the prefix 'cleancut.'"
        if cause.name() not in {"_TIMED_OUT", "COORDINATOR_NOT_AVAILABLE"}:
            return self._settings.explain(error)
        # The brokers have just answered other requests. They tell no client why they have no coordinator.
        return (
            "no broker coordinates them. The brokers' transaction.state.log.replication.factor (default 3) and "
            f"transaction.state.log.min.isr (2) must not exceed their number, which is {self.topics.brokers}"
        )

    def _disconnect(self) -> None:
        if self._consumer is not None:
            self._consumer.close()
        self._producer = self._consumer = None
        self._applied_offsets.clear()
        self._uncontested_offset = -1

    def close(self) -> None:
        self._disconnect()
        self._index.close()
