"""What both writers of a `KafkaSink` share: the form of a record, and the reasons for which Kafka refuses one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.machine.outbox import Outcome, Receipt

if TYPE_CHECKING:
    from participant.sinks.base import SinkOutput

REQUEST_BYTES: Final = 65_536
"""A topic's max.message.bytes limits a whole request, and the client's default of 1 MB exceeds many."""
PRODUCER_DEFAULTS: Final = {"partitioner": "murmur2_random", "batch.size": REQUEST_BYTES}
"""The partitioner is that of Java's client."""
TOO_LARGE: Final = Receipt(Outcome.REFUSED, "it is too large: raise message.max.bytes in config= and at the broker")
_REMEDIES: Final = {
    "MSG_SIZE_TOO_LARGE": "raise the topic's max.message.bytes",
    "RECORD_LIST_TOO_LARGE": "raise the topic's segment.bytes",
    "INVALID_RECORD": "a compacted topic needs a key in each record",
}


class OutputRecord(NamedTuple):
    """An encoded output."""

    output: SinkOutput
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]] | None


def refusal_of(topic: str, error: Any) -> str:  # noqa: ANN401 - the library's KafkaError
    """Describe a broker's error that depends on what was written. Returns "" for any other."""
    remedy = _REMEDIES.get(error.name())
    return f"topic {topic} refuses it ({error.name()}): {remedy}" if remedy else ""
