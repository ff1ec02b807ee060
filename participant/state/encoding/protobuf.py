"""Encodes protobuf messages, meaning instances of any class with ``SerializeToString`` and ``FromString``.

A message is stored as ``{"protobuf": name, "data": bytes}`` and decoded by its declared type. The name is only for
display, so a class may be renamed or gain fields, as protobuf allows. `cleancut.avro` uses this form too.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from io import BytesIO
from typing import Any, Final

_VARINT, _FIXED64, _DELIMITED, _GROUP_START, _GROUP_END, _FIXED32 = range(6)
_FIXED_SIZES: Final = {_FIXED64: 8, _FIXED32: 4}


def is_protobuf(candidate: object) -> bool:
    """Whether this is a protobuf message class."""
    return hasattr(candidate, "SerializeToString") and hasattr(candidate, "FromString")


def protobuf_out(message: Any) -> dict[str, Any]:  # noqa: ANN401 - a protobuf message
    """Convert a message to its stored representation."""
    if hasattr(message, "DESCRIPTOR"):
        # Map order otherwise varies between processes, so a replayed step would seem to have different arguments.
        return {"protobuf": message.DESCRIPTOR.full_name, "data": message.SerializeToString(deterministic=True)}
    return {"protobuf": type(message).__name__, "data": message.SerializeToString()}


def protobuf_in(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a message's class, plain data
    """Decode the result of `protobuf_out`.

    Raises:
        ValueError: The data is not a valid message of this class.
    """
    try:
        return cls.FromString(plain["data"])
    except Exception as error:  # noqa: BLE001 - each library has errors of its own
        raise ValueError(f"expected the protobuf message {cls.__name__}: {error}") from None


def protobuf_to_json(message: Any) -> Any:  # noqa: ANN401 - a protobuf message, plain data
    """Convert a message to a dict for sinks and display. Classes without a descriptor stay serialized."""
    if hasattr(message, "__cleancut_to_json__"):
        return message.__cleancut_to_json__()
    if not hasattr(message, "DESCRIPTOR"):
        return protobuf_out(message)
    return import_module("google.protobuf.json_format").MessageToDict(message, preserving_proto_field_name=True)


def protobuf_from_json(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a message's class, plain data
    """Parse a message from protobuf's JSON form.

    Raises:
        ValueError: The data does not match the class, or the class has no descriptor.
    """
    if hasattr(cls, "__cleancut_from_json__"):
        return cls.__cleancut_from_json__(plain)
    if not hasattr(cls, "DESCRIPTOR"):
        raise ValueError(f"{cls.__name__} has no JSON form")
    json_format = import_module("google.protobuf.json_format")
    try:
        return json_format.ParseDict(plain, cls())
    except json_format.ParseError as error:
        raise ValueError(str(error)) from None


def wire_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """The numbers and raw values of a serialized message's fields. The contents of proto2 groups are skipped.

    Raises:
        ValueError: A varint is malformed.
    """
    stream = BytesIO(data)
    depth = 0
    while stream.tell() < len(data):
        number, wire_type = divmod(_read_varint(stream), 8)
        value: int | bytes = b""
        if wire_type == _GROUP_START:
            depth += 1
        elif wire_type == _GROUP_END:
            depth -= 1
        elif wire_type == _VARINT:
            value = _read_varint(stream)
        elif wire_type == _DELIMITED:
            value = stream.read(min(_read_varint(stream), len(data)))
        else:
            value = stream.read(_FIXED_SIZES.get(wire_type, 0))
        if not depth:
            yield number, value


def packed_varints(data: bytes) -> Iterator[int]:
    """The values of a packed repeated field. Raises as `wire_fields`."""
    stream = BytesIO(data)
    while stream.tell() < len(data):
        yield _read_varint(stream)


def _read_varint(stream: BytesIO) -> int:
    value = 0
    for shift in range(0, 64, 7):
        byte = stream.read(1)
        if not byte:
            break
        value |= (byte[0] & 0x7F) << shift
        if not byte[0] & 0x80:
            return value
    raise ValueError("malformed varint in a protobuf message")
