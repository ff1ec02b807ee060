"""The ``json`` serializer: converts msgpack values to and from readable text.

An agent works on msgpack either way. Only its chunks differ, so a class may change between the two without a migration.

Each value is a line. A long list or map is several lines, each with some of its items, so that an epoch writes only
those that changed.

What JSON lacks is an object with one key: ``$bytes`` (base64), ``$float`` (nan, inf), ``$time`` (ISO 8601, UTC),
``$ext`` (code and base64), ``$pairs`` (a map whose keys are not text, or that looks like one of these), ``$msgpack``
(base64; it has records as keys).
"""

from __future__ import annotations

import base64
import datetime
import math
from collections.abc import Callable
from typing import Any, Final

import msgspec

from protocol.errors import ObjectCorrupt, printable

_HEADER_BYTES: Final = {0xDC: 3, 0xDD: 5, 0xDE: 3, 0xDF: 5}
_SAME: Final = frozenset({str, int, bool, type(None)})
_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    "$bytes": base64.b64decode,
    "$float": float,
    "$time": datetime.datetime.fromisoformat,
    "$ext": lambda pair: msgspec.msgpack.Ext(pair[0], base64.b64decode(pair[1])),
    "$pairs": lambda pairs: {_as_key(_untagged(key)): _untagged(value) for key, value in pairs},
    "$msgpack": lambda text: msgspec.Raw(base64.b64decode(text)),
}


def to_json(data: bytes) -> bytes:
    """Convert a msgpack value to a JSON line. A leading newline separates it from the pack's binary data."""
    try:
        plain = msgspec.msgpack.decode(data)
    except TypeError, msgspec.DecodeError:  # Python cannot hash one of its keys
        return b"\n%b\n" % msgspec.json.encode({"$msgpack": bytes(data)})
    return b"\n%b\n" % msgspec.json.encode(_tagged(plain))


def from_json(text: bytes, name: str) -> bytes:
    """Convert `to_json` output back to msgpack. Empty input gives empty output.

    Raises:
        ObjectCorrupt: `to_json` did not write it.
    """
    if not text:
        return b""
    try:
        parts = [_of_line(line) for line in text.split(b"\n") if line]
        return parts[0] if len(parts) == 1 else _joined(parts)
    except (msgspec.MsgspecError, ValueError, TypeError, LookupError, OverflowError, RecursionError) as error:
        raise ObjectCorrupt("get", name, f"not a valid JSON-encoded value: {printable(error)}") from None


def _of_line(line: bytes) -> bytes:
    plain = msgspec.json.decode(line)
    return msgspec.msgpack.encode(_untagged(plain) if b'{"$' in line else plain)


def _joined(parts: list[bytes]) -> bytes:
    """One msgpack array or map with the items of all. The first part is empty, and says which of the two it is."""
    count = 0
    bodies = []
    for part in parts:
        start = _HEADER_BYTES.get(part[0], 1)
        count += part[0] & 0x0F if start == 1 else int.from_bytes(part[1:start], "big")
        bodies.append(memoryview(part)[start:])
    return b"".join(({b"\x90": b"\xdd", b"\x80": b"\xdf"}[parts[0]], count.to_bytes(4, "big"), *bodies))


def _tagged(value: Any) -> Any:  # noqa: ANN401 - plain data
    cls = type(value)
    if cls in _SAME:
        return value
    if cls is list or cls is tuple:
        return list(map(_tagged, value))
    if cls is dict:
        if all(type(key) is str for key in value) and not _is_tag(value):
            return {key: _tagged(item) for key, item in value.items()}
        return {"$pairs": list(map(_tagged, value.items()))}
    if cls is float:
        return value if math.isfinite(value) else {"$float": str(value)}
    if cls is bytes:
        return {"$bytes": value}
    if cls is datetime.datetime:
        return {"$time": value}
    return {"$ext": [value.code, value.data]}


def _untagged(value: Any) -> Any:  # noqa: ANN401 - plain data
    if type(value) is list:
        return list(map(_untagged, value))
    if type(value) is not dict:
        return value
    if _is_tag(value):
        ((tag, inside),) = value.items()
        return _READERS[tag](inside)
    return {key: _untagged(item) for key, item in value.items()}


def _is_tag(value: dict[Any, Any]) -> bool:
    return len(value) == 1 and next(iter(value)) in _READERS


def _as_key(key: Any) -> Any:  # noqa: ANN401 - plain data
    return tuple(map(_as_key, key)) if type(key) is list else key
