"""Encodes and parses WebSocket frames."""

from __future__ import annotations

import struct
from functools import cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

FINAL: Final = 0x80
CONTINUATION: Final = 0
TEXT: Final = 1
BINARY: Final = 2
CLOSE: Final = 8
PING: Final = 9
PONG: Final = 10

NORMAL: Final = 1000
PROTOCOL_ERROR: Final = 1002
UNSUPPORTED_DATA: Final = 1003
NO_STATUS: Final = 1005
ABNORMAL: Final = 1006
INVALID_DATA: Final = 1007
POLICY_VIOLATION: Final = 1008
TOO_BIG: Final = 1009
TRY_AGAIN_LATER: Final = 1013

ZERO_MASK: Final = bytes(4)
_MASKED: Final = 0x80
_WHOLE_MESSAGE: Final = FINAL | BINARY
_LENGTH_16: Final = 126
_LENGTH_64: Final = 127
_SHORT: Final = struct.Struct(">BB").pack
_MEDIUM: Final = struct.Struct(">BBH").pack
_LONG: Final = struct.Struct(">BBQ").pack
_TABLES_FROM_BYTES: Final = 4096
"""Shorter data is masked as one large number."""


class Closed(ConnectionResetError):
    """The connection has ended, or must end, with this close code."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(f"{code}: {reason or 'no reason'}")
        self.code = code
        self.reason = reason


def encode(first: int, payload: bytes, mask: bytes) -> bytes:
    """One frame. `first` is its opcode, with `FINAL` unless more fragments follow. A server's mask is empty."""
    size = len(payload)
    flag = _MASKED if mask else 0
    if size < _LENGTH_16:
        head = _SHORT(first, flag | size)
    elif size < 1 << 16:
        head = _MEDIUM(first, flag | _LENGTH_16, size)
    else:
        head = _LONG(first, flag | _LENGTH_64, size)
    return head + mask + (_masked(payload, mask) if mask and mask != ZERO_MASK else payload)


def read_close(payload: bytes) -> tuple[int, str]:
    """The code and the reason in a close frame.

    Raises:
        Closed: No frame may carry this code, or the reason is not UTF-8.
    """
    code = int.from_bytes(payload[:2])
    if payload and not (NORMAL <= code <= UNSUPPORTED_DATA or INVALID_DATA <= code <= 1014 or 3000 <= code <= 4999):
        raise Closed(PROTOCOL_ERROR, f"the illegal close code {code}")
    try:
        return code or NO_STATUS, payload[2:].decode()
    except UnicodeDecodeError:
        raise Closed(INVALID_DATA, "a close reason that is not UTF-8") from None


def _masked(data: bytes, mask: bytes) -> bytes:
    size = len(data)
    if size < _TABLES_FROM_BYTES:
        return (int.from_bytes(data) ^ int.from_bytes((mask * (size // 4 + 1))[:size])).to_bytes(size)
    result = bytearray(data)
    for offset, key in enumerate(mask):
        result[offset::4] = result[offset::4].translate(_xor_table(key))
    return bytes(result)


@cache
def _xor_table(key: int) -> bytes:
    return bytes(byte ^ key for byte in range(256))


class Parser:
    """Cuts a stream of bytes into messages and control frames.

    Args:
        masked: Whether the frames come from a client.
        bytes_max: Limit of one message. It is checked at a frame's header, before the rest is buffered.
    """

    __slots__ = ("_flag", "_fragments", "_needed", "_rest", "bytes_max")

    def __init__(self, *, masked: bool, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._flag = _MASKED if masked else 0
        self._rest = bytearray()
        self._needed = 0
        self._fragments: bytearray | None = None

    def feed(self, data: bytes | memoryview) -> Iterator[tuple[int, bytes]]:
        """Yield opcode and payload of all that this data completes.

        Raises:
            Closed: A frame breaks the rules. The parser is of no use afterwards.
        """
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data = memoryview(self._rest)
            self._rest = bytearray()
            self._needed = 0
        at = 0
        end = len(data)
        flag = self._flag
        while (start := at + 2) <= end:
            first = data[at]
            size = data[at + 1] ^ flag
            if size >= _LENGTH_16:
                if size & _MASKED:
                    raise Closed(PROTOCOL_ERROR, "a frame without a mask" if flag else "a masked frame from a server")
                start += 2 if size == _LENGTH_16 else 8
                if start > end:
                    break
                size = int.from_bytes(data[at + 2 : start])
            if first != _WHOLE_MESSAGE or size > self.bytes_max or self._fragments is not None:
                self._check(first, size)
            if flag:
                start += 4
            if start + size > end:
                self._needed = start + size - at
                break
            at = start + size
            payload = bytes(data[start:at])
            if flag and (mask := data[start - 4 : start]) != ZERO_MASK:
                payload = _masked(payload, bytes(mask))
            if first > FINAL:
                yield first - FINAL, payload
            elif (message := self._join(first, payload)) is not None:
                yield BINARY, message
        if at < end:
            self._rest += memoryview(data)[at:]

    def _check(self, first: int, size: int) -> None:
        opcode = first & ~FINAL
        if opcode in (CLOSE, PING, PONG):
            if not first & FINAL or size >= _LENGTH_16 or (opcode == CLOSE and size == 1):
                raise Closed(PROTOCOL_ERROR, "a malformed control frame")
        elif opcode == TEXT:
            raise Closed(UNSUPPORTED_DATA, "a text message")
        elif opcode != (BINARY if self._fragments is None else CONTINUATION):
            raise Closed(PROTOCOL_ERROR, f"an unexpected frame of type {opcode:#x}")
        elif size + len(self._fragments or b"") > self.bytes_max:
            raise Closed(TOO_BIG, f"a message of more than {self.bytes_max} bytes")

    def _join(self, first: int, payload: bytes) -> bytes | None:
        joined = self._fragments or bytearray()
        joined += payload
        self._fragments = None if first & FINAL else joined
        return bytes(joined) if first & FINAL else None
