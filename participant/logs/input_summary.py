"""A checkpoint of the input log's index, stored next to the log so that startup can skip old records.

The file is only a cache and is safe to delete.

::

    file = 32 bytes of BLAKE3 over the rest | msgpack `Summary`
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.logs.inputs import IndexState

if TYPE_CHECKING:
    from participant.logs.parts import Extent

SUMMARY_NAME: Final = "input.summary"


class Summary(msgspec.Struct, array_like=True, frozen=True):
    """The contents of the summary file."""

    through: int
    """Number of the last record covered. That record is durable."""
    unused: bytes
    index: IndexState


def encode_summary(through: int, index: IndexState) -> bytes:
    """Encode the index, as of record `through`, with a checksum."""
    data = msgspec.msgpack.encode(Summary(through, b"", index))
    return blake3(data).digest() + data


def decode_summary(data: bytes | None, log: Extent) -> Summary | None:
    """Decode a summary. Return None if it is missing, corrupt or out of the log's range, so the log must be read."""
    if data is None or blake3(data[32:]).digest() != data[:32]:
        return None
    try:
        summary = msgspec.msgpack.decode(data[32:], type=Summary)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None  # another version wrote it
    return summary if log.first <= summary.through + 1 <= log.next else None
