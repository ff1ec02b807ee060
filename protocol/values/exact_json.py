"""JSON that is handed on: a number keeps each of its digits, since whoever reads it may want a Decimal."""

from __future__ import annotations

import decimal
import json
from typing import Any, Final, NoReturn

import msgspec

_EXPONENT_DIGITS_SAFE: Final = 18
"""`decimal.Decimal` takes every number that is no longer than this."""


class Digits(float):
    """A number that knows how it was written."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        return self.text


def loads(text: str | bytes) -> Any:  # noqa: ANN401 - JSON
    """What JSON holds; its numbers with a point or an exponent are `Digits`.

    Raises:
        ValueError: It is none; ``NaN`` and ``Infinity`` are none either.
        RecursionError: It is nested too deeply.
    """
    try:
        return _decode_strictly(text)
    except (
        ValueError,
        RecursionError,
    ):  # the standard decoder takes UTF-16 and halves of pairs, and says more of errors
        pass
    return _decode(text if isinstance(text, str) else text.decode(json.detect_encoding(text), "surrogatepass"))


def dumps(document: Any) -> bytes:  # noqa: ANN401 - JSON
    """The JSON of what `loads` gave, and of what is made of it."""
    try:
        return _encode(document)
    except UnicodeEncodeError:
        # A half of a surrogate pair: whoever decodes it says so, and says where.
        return json.dumps(document).encode()


def _number(text: str) -> Digits:
    if len(text) > _EXPONENT_DIGITS_SAFE:
        try:
            decimal.Decimal(text)
        except decimal.InvalidOperation:
            raise ValueError(f"the exponent of {text[:40]} is too large") from None
    return Digits(text)


def _refuse(name: str) -> NoReturn:
    raise ValueError(f"{name} is no JSON")


def _written(value: object) -> decimal.Decimal:
    if isinstance(value, Digits):
        return decimal.Decimal(value.text)
    raise TypeError(f"{type(value).__name__} is no JSON")


_decode: Final = json.JSONDecoder(parse_float=_number, parse_constant=_refuse).decode
_decode_strictly: Final = msgspec.json.Decoder(float_hook=_number).decode
_encode: Final = msgspec.json.Encoder(enc_hook=_written, decimal_format="number").encode
