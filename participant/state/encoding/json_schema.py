"""A declared type as JSON Schema, so that people can be given a form for it."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from participant.state.encoding.models import is_pydantic

if TYPE_CHECKING:
    from participant.state.encoding.schema import Schema


@lru_cache(256)
def json_schema(schema: Schema) -> dict[str, Any] | None:
    """None: JSON Schema cannot say it. The result is shared: do not change it."""
    named: dict[str, Any] = {}

    def of_model(cls: Any) -> dict[str, Any]:  # noqa: ANN401 - a class of the user's
        if not is_pydantic(cls):
            raise NotImplementedError
        found: dict[str, Any] = cls.model_json_schema()
        named.update(found.pop("$defs", {}))
        return found

    try:
        found = msgspec.json.schema(schema.declared, schema_hook=of_model)
        if named:
            found["$defs"] = found.get("$defs", {}) | named
        return msgspec.json.decode(msgspec.json.encode(found), type=dict)  # defaults may be no JSON
    except Exception:  # noqa: BLE001 - a model's own hooks may raise anything
        return None
