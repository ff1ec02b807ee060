"""Lenient encoding for step results, outputs, questions and the result of an agent's `capture`.

Normally a value that would decode as a different type is rejected. Here that would be too late (the step has already
run) or pointless (users, sinks and `restore` expect plain data). So a ``Counter`` is saved as a dict, with a warning.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from participant.state.encoding.describing import described
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.saved_names import with_saved_names
from participant.state.encoding.schema import Schema, check_size, depth_is_legal, encode
from participant.state.encoding.untyped_enums import UntypedEnum, check_all_parts
from participant.state.forms import WholeForm
from participant.state.warn_once import warn_once
from protocol.errors import Unsavable


def encode_equal(schema: Schema, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
    """Like `Schema.encode`, but only warns if decoding changes the value's type or a part of a record.

    Raises:
        Unsavable: The decoded value would not equal the original.
    """
    try:
        return schema.encode(value, agent, path)
    except UntypedEnum:
        raise
    except Unsavable as refusal:
        data = _equal_encoding(schema, value)
        if data is None:
            raise
        check_all_parts(value, schema.info, agent, path, described)
        warn_once(str(refusal).replace("cannot be saved: it would come", "is saved, but comes"))
    return check_size(data, len(data), agent, path)


def _equal_encoding(schema: Schema, value: Any) -> bytes | None:  # noqa: ANN401 - any value
    try:
        data = encode(schema.to_plain(value))
        copy = schema.decode(data)
        equal = bool(copy == value) or (type(copy) is type(value) and _is_record(copy))
    except Exception:  # noqa: BLE001 - a value's own code may raise anything
        return None
    return data if equal and depth_is_legal(copy) else None


def encode_plain(schema: Schema, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
    """Check a value like `encode_equal`, and encode it as plain data for readers that lack its class.

    Raises:
        Unsavable: As `encode_equal`.
    """
    data = encode_equal(schema, value, agent, path)
    return schema.plain_encoding(with_saved_names(value, dumps_models=True), data)


def _is_record(value: Any) -> bool:  # noqa: ANN401 - any value
    return dataclasses.is_dataclass(value) or is_pydantic(type(value))


class CapturedForm(WholeForm):
    """Stores the result of an agent's `capture` leniently, since its `restore` can convert plain data."""

    def save(self, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - any value
        return encode_equal(self._schema, value, agent, path)
