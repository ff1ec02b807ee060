"""Sources and sinks for Kafka, Redis Streams, MQTT and a PostgreSQL inbox. Epochs include each source's position."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from cleancut.streams.base import Log as Log, LogSource as LogSource, Queue as Queue, QueueSource as QueueSource
    from cleancut.streams.inbox import PostgresInbox as PostgresInbox
    from cleancut.streams.kafka_sink import KafkaSink as KafkaSink
    from cleancut.streams.kafka_source import KafkaSource as KafkaSource
    from cleancut.streams.memory import MemorySource as MemorySource
    from cleancut.streams.mqtt_sink import MqttSink as MqttSink
    from cleancut.streams.mqtt_source import MqttSource as MqttSource
    from cleancut.streams.records import (
        Batch as Batch,
        Chunk as Chunk,
        Cursor as Cursor,
        Record as Record,
        RecordsGone as RecordsGone,
        Split as Split,
    )
    from cleancut.streams.redis_source import RedisSource as RedisSource
    from cleancut.streams.sessions import Session as Session
    from participant.sources import SourceHost as SourceHost
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "cleancut.streams.base": ("Log", "LogSource", "Queue", "QueueSource"),
            "cleancut.streams.inbox": ("PostgresInbox",),
            "cleancut.streams.kafka_sink": ("KafkaSink",),
            "cleancut.streams.kafka_source": ("KafkaSource",),
            "cleancut.streams.memory": ("MemorySource",),
            "cleancut.streams.mqtt_sink": ("MqttSink",),
            "cleancut.streams.mqtt_source": ("MqttSource",),
            "cleancut.streams.records": ("Batch", "Chunk", "Cursor", "Record", "RecordsGone", "Split"),
            "cleancut.streams.redis_source": ("RedisSource",),
            "cleancut.streams.sessions": ("Session",),
            "participant.sources": ("SourceHost",),
        },
    )
