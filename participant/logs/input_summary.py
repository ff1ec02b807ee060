"""What an input log's records say up to one of them, in a file beside the log. It saves a start from reading them, and may be deleted.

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
    """The file."""

    through: int
    """Number of the last record in it, which is durable."""
    unused: bytes
    index: IndexState


def encode_summary(through: int, index: IndexState) -> bytes:
    """The file's bytes."""
    data = msgspec.msgpack.encode(Summary(through, b"", index))
    return blake3(data).digest() + data


def decode_summary(data: bytes | None, log: Extent) -> Summary | None:
    """None: the file is missing or damaged, or does not fit the log. The log has all the same."""
    if data is None or blake3(data[32:]).digest() != data[:32]:
        return None
    try:
        found = msgspec.msgpack.decode(data[32:], type=Summary)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None  # another version wrote it
    return found if log.first <= found.through + 1 <= log.next else None
