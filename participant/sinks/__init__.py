"""Sinks: external destinations that receive each output once, such as files, tables and HTTP services.

Sinks perform the I/O and are independent of the runtime. `participant.machine.outbox` decides when an output may be
delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from participant.sinks.base import (
        BatchRefused as BatchRefused,
        FencingToken as FencingToken,
        OlderIncarnation as OlderIncarnation,
        Outcome as Outcome,
        Receipt as Receipt,
        Sink as Sink,
        SinkError as SinkError,
        SinkOutput as SinkOutput,
        keeps_receipts as keeps_receipts,
    )
    from participant.sinks.expiry import Expiry as Expiry
    from participant.sinks.file import FileSink as FileSink
    from participant.sinks.http import HttpSink as HttpSink
    from participant.sinks.memory import MemorySink as MemorySink
    from participant.sinks.sql import SqlSink as SqlSink
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "participant.sinks.base": (
                "BatchRefused",
                "FencingToken",
                "OlderIncarnation",
                "Outcome",
                "Receipt",
                "Sink",
                "SinkError",
                "SinkOutput",
                "keeps_receipts",
            ),
            "participant.sinks.expiry": ("Expiry",),
            "participant.sinks.file": ("FileSink",),
            "participant.sinks.http": ("HttpSink",),
            "participant.sinks.memory": ("MemorySink",),
            "participant.sinks.sql": ("SqlSink",),
        },
    )
