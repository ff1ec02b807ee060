"""Fragmentation of large frames, and throttling of their retransmissions on slow links.

A piece consists of ``b"CLCP"``, the frame length and the piece's offset (big-endian u32 each), and the data. Pieces
arrive in order. Losing one loses the frame, which the channel then retransmits. The frame's MAC covers all pieces.
"""

from __future__ import annotations

import contextlib
import math
import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

from protocol.channels.frames import items_of
from protocol.limits import CHANNEL_WINDOW_BYTES, FRAME_BYTES_MAX, KIB, MIB

PIECE: Final = b"CLCP"
_HEADER: Final = struct.Struct(">4sII")
LARGE_BYTES: Final = 32 * KIB
UNFRAGMENTED_BYTES_MAX: Final = MIB + 4 * KIB
"""Larger frames are fragmented."""
_FAST_BYTES_PER_SECOND: Final = 16 * MIB
_PAUSE_SECONDS_MAX: Final = 120.0
_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""A Python that was built for old systems, as conda's is, lacks the name."""


def keep_buffer_short(connection: Any) -> None:  # noqa: ANN401 - a socket, or asyncio's view of one
    """Limit unsent data in the kernel's buffer, so that `RetransmitThrottle` can measure a frame's send time."""
    if _NOTSENT_LOWAT is not None:
        with contextlib.suppress(OSError, AttributeError):  # without it, more copies are sent
            connection.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, 128 * KIB)


def pieces(frame: bytes, size: int) -> Iterator[bytes]:
    """The frame itself if it has at most this size; else its pieces."""
    if len(frame) <= size:
        yield frame
        return
    step = size - _HEADER.size
    view = memoryview(frame)
    for offset in range(0, len(frame), step):
        yield _HEADER.pack(PIECE, len(frame), offset) + view[offset : offset + step]


class Reassembler:
    """Joins the pieces from one peer."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._length = 0

    def add(self, piece: bytes) -> bytes | None:
        """Returns the frame if this piece completes it. A piece that does not fit is dropped with its frame."""
        if len(piece) <= _HEADER.size:
            return None
        _, length, offset = _HEADER.unpack_from(piece)
        # After a loss, a piece of a later frame may begin exactly where the last one has ended.
        if offset != len(self._data) or length != self._length:
            self._data.clear()
        self._length = length
        if offset != len(self._data) or not offset + len(piece) - _HEADER.size <= length <= FRAME_BYTES_MAX:
            return None
        self._data += memoryview(piece)[_HEADER.size :]
        if len(self._data) < length:
            return None
        frame = bytes(self._data)
        self._data = bytearray()
        return frame


@dataclass(slots=True)
class _Copy:
    queued_at: float
    pause: float
    next_at: float = math.inf


class RetransmitThrottle:
    """Throttles retransmissions of large frames to one peer.

    The channel resends a frame every few seconds until it is acknowledged, which could saturate a slow link. So a copy
    is dropped while another is queued, and during a growing backoff afterwards.
    """

    def __init__(self) -> None:
        self._copies: dict[object, _Copy] = {}

    def admit(self, frame: bytes) -> bool:
        """Whether this frame is to be queued. If so, call `written` later."""
        key = items_of(frame)
        now = monotonic()
        if key is None:
            return True
        before = self._copies.get(key)
        if before is not None and now < before.next_at:
            return False
        self._copies[key] = _Copy(now, len(frame) / _FAST_BYTES_PER_SECOND if before is None else 4 * before.pause)
        if len(self._copies) > CHANNEL_WINDOW_BYTES // LARGE_BYTES:
            del self._copies[next(iter(self._copies))]
        return True

    def written(self, frame: bytes) -> None:
        """The socket has taken the frame."""
        copy = self._copies.get(items_of(frame))
        now = monotonic()
        if copy is not None:
            # Buffers on the way still hold a part of it.
            copy.pause = min(_PAUSE_SECONDS_MAX, max(copy.pause, (now - copy.queued_at) / 2))
            copy.next_at = now + copy.pause
