"""Decodes external JSON into declared types without losing numeric precision."""

from __future__ import annotations

import dataclasses
import decimal
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

import msgspec

from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf, protobuf_from_json
from participant.state.encoding.saved_names import for_validation
from protocol.values.arrays import library_of
from protocol.values.exact_json import Digits


def json_decoder(declared: Any, *, has_models: bool) -> Callable[[bytes], Any]:  # noqa: ANN401 - a type form
    """Return a JSON decoder for a type. The decoder propagates decoding and validation errors."""
    if not has_models:
        return msgspec.json.Decoder(declared, dec_hook=validated).decode
    # pydantic converts a float to Decimal through its text. `Digits` is a float that keeps the original text.
    decode = msgspec.json.Decoder(declared, dec_hook=validated, float_hook=Digits).decode
    return lambda text: _without_digits(decode(text))


def parsed(text: bytes) -> Any:  # noqa: ANN401 - plain data
    """Parse JSON into plain data, using Decimal for floats."""
    return msgspec.json.Decoder(float_hook=decimal.Decimal).decode(text)


def converted(plain: Any, declared: Any) -> Any:  # noqa: ANN401 - plain data, a type form
    """Convert part of the result of `parsed` to a declared type."""
    return json_decoder(declared, has_models=True)(_ENCODER.encode(plain))


_ENCODER: Final = msgspec.json.Encoder(decimal_format="number")


def validated(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a model's class, plain data
    """Decoder hook: pydantic models validate what comes from outside, and lists become arrays."""
    if library := library_of(cls):
        return import_module(library).asarray(plain)
    if is_pydantic(cls):
        return cls.model_validate(for_validation(plain, cls))
    if is_protobuf(cls):
        return protobuf_from_json(cls, plain)
    raise NotImplementedError(f"{cls.__qualname__} has no schema")


def _without_digits(value: Any) -> Any:  # noqa: ANN401 - any value
    """Replace the remaining `Digits` in a value with ordinary floats."""
    cls = type(value)
    if cls is Digits:
        return float(value)
    if cls is list:
        value[:] = map(_without_digits, value)
    elif cls is dict:
        value.update({key: _without_digits(item) for key, item in value.items()})
    elif isinstance(value, tuple | set | frozenset):
        parts = list(map(_without_digits, value))
        return cls(*parts) if hasattr(value, "_fields") else cls(parts)
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(value, name, _without_digits(getattr(value, name)))
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            object.__setattr__(value, field.name, _without_digits(getattr(value, field.name)))
    elif is_pydantic(cls):
        _without_digits(value.__dict__)
        _without_digits(value.__pydantic_extra__)
    return value
