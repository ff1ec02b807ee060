"""Sources and sinks for Kafka, Redis Streams, MQTT and a PostgreSQL inbox. Epochs include each source's position."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from cleancut.streams.base import Log as Log, LogSource as LogSource, Queue as Queue, QueueSource as QueueSource
    from cleancut.streams.memory import MemorySource as MemorySource
    from cleancut.streams.records import (
        Batch as Batch,
        Chunk as Chunk,
        Cursor as Cursor,
        Record as Record,
        RecordsGone as RecordsGone,
        Split as Split,
    )
    from participant.sources import SourceHost as SourceHost
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "cleancut.streams.base": ("Log", "LogSource", "Queue", "QueueSource"),
            "cleancut.streams.memory": ("MemorySource",),
            "cleancut.streams.records": ("Batch", "Chunk", "Cursor", "Record", "RecordsGone", "Split"),
            "participant.sources": ("SourceHost",),
        },
    )
