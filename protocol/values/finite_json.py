"""Refuses infinities and NaN in JSON. msgspec writes them as ``null``, which a reader in Go or Java takes for 0."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import msgspec

from protocol import checks


class NotFinite(ValueError):
    """A value holds a float that JSON does not have."""

    def __init__(self) -> None:
        super().__init__(
            checks.NON_FINITE_NUMBER.describe(
                "JSON has no infinity or NaN, and null would be another value. Use None, a string or a Decimal for it"
            )
        )


def finite_json(value: object) -> bytes:
    """Encode a value as JSON. Raises `NotFinite`, and the errors of msgspec."""
    return checked_json(msgspec.json.encode(value), value)


def checked_json(data: bytes, value: object, hook: Callable[[Any], object] | None = None) -> bytes:
    """Return `data`, the JSON of a value, or raise `NotFinite`. `hook` converts what msgspec does not know."""
    if b"null" in data:
        plain = msgspec.to_builtins(value, enc_hook=hook, str_keys=True)
        try:
            json.dumps(plain, allow_nan=False)
        except ValueError:
            raise NotFinite from None
    return data
