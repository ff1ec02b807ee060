"""Two corrections that every MQTT connection needs: the transport's, and those of sources and sinks."""

from __future__ import annotations

import socket  # noqa: TID251 - only drivers use this module
from contextlib import suppress
from typing import Any, Final

from paho.mqtt import properties

_QUICK_ACK: Final[int | None] = getattr(socket, "TCP_QUICKACK", None)
_BYTE_ORDER_MARK: Final = "\ufeff".encode()
_stock_read_string: Final[Any] = properties.readUTF


def acknowledge_at_once(connection: Any) -> None:  # noqa: ANN401 - one of paho's socket types, or None
    """Send the TCP acknowledgement for what was just read. Only Linux can, and it must be asked after each read.

    A broker that leaves Nagle's algorithm on, as mosquitto does by default, holds its next packet until then. Linux
    would otherwise wait for 40 ms.
    """
    if _QUICK_ACK is not None and connection is not None:
        with suppress(OSError):  # the next read reports a broken connection
            connection.setsockopt(socket.IPPROTO_TCP, _QUICK_ACK, 1)


def allow_byte_order_marks() -> None:
    """Make paho read U+FEFF in a property, as MQTT 5 requires (MQTT-1.5.4-3). It has no setting for that.

    Paho takes such a packet for malformed, and disconnects. The broker then sends it first on each new connection.
    """
    properties.readUTF = _read_string


def _read_string(buffer: bytes | memoryview, maxlen: int) -> Any:  # noqa: ANN401 - as paho's: the text, and its size
    encoded = bytes(buffer[: 2 + int.from_bytes(buffer[:2])])
    if _BYTE_ORDER_MARK not in encoded:
        return _stock_read_string(encoded, maxlen)
    # Paho's other checks still apply, to a copy in which spaces stand for the marks.
    text = encoded[2:]
    _, size = _stock_read_string(encoded[:2] + text.replace(_BYTE_ORDER_MARK, b"   "), maxlen)
    return text.decode(), size
