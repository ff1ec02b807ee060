"""Compresses large records before a log or the archive of steps stores them.

A model's answer appears several times in the records of one turn: as the step's result, as the reply, and in the
history. Compressed together, all of them take less space than one plain copy.

Compressed data is the byte ``0xC1``, which starts no msgpack value, followed by one zstd frame.
"""

from __future__ import annotations

from compression import zstd
from typing import Final

from participant.logs.parts import PartName, RecordRun
from protocol.limits import KIB, LOG_BATCH_BYTES_MAX

_PREFIX: Final = b"\xc1"
RECORD_BYTES_MIN: Final = 2 * KIB
"""Records with a smaller mean size stay plain, so that ordinary messages pay nothing for compression."""


def compressed(data: bytes, records: int = 1) -> bytes:
    """Return the stored form of consecutive msgpack records."""
    if len(data) < records * RECORD_BYTES_MIN:
        return data
    frame = zstd.compress(data, level=1)
    return _PREFIX + frame if len(frame) < len(data) else data


def stored_run(part: PartName, run: RecordRun) -> bytes:
    """Return the stored form of a log's records. Input stays plain: it has no copies, and its size is limited."""
    return run.data if part is PartName.INPUTS else compressed(run.data, run.records_count)


def decompressed(stored: bytes) -> bytes:
    """Invert `compressed`. Raises `ValueError`."""
    if not stored.startswith(_PREFIX):
        return stored
    decompressor = zstd.ZstdDecompressor()
    try:
        data = decompressor.decompress(memoryview(stored)[1:], LOG_BATCH_BYTES_MAX)
    except zstd.ZstdError as error:
        raise ValueError(f"compressed records are unreadable: {error}") from None
    if not decompressor.eof:
        raise ValueError("compressed records are incomplete or too large")
    return data
