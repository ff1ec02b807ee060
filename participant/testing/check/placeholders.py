"""Makes up the result of a call that new code has added, so that a rehearsal can reach the records behind it.

A placeholder is never empty or zero. One that gets into a recorded step's arguments then shows as a difference.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.state.encoding.json_schema import json_schema

if TYPE_CHECKING:
    from participant.state.encoding.schema import Schema

_TEXT: Final = "placeholders"
"""It is also valid base64, as bytes are in JSON."""
_SCALARS: Final = {"null": None, "boolean": True, "integer": 2, "number": 0.5}
_FORMATS: Final = {
    "date": "2001-01-01",
    "date-time": "2001-01-01T00:00:00Z",
    "decimal": "2",
    "duration": "PT2S",
    "time": "00:00:00",
    "uuid": "00000000-0000-0000-0000-000000000002",
}


def placeholder(schema: Schema) -> Any:  # noqa: ANN401 - of the declared type
    """Return a value of a type. Raises `ValueError` if none is found, as for a class with a validator."""
    document = json_schema(schema) or {}
    try:
        return schema.decode_json(msgspec.json.encode(_example(document, document.get("$defs", {}))))
    except Exception as error:  # a class's own validation may raise anything, and a type may contain itself
        raise ValueError(f"no placeholder fits {schema.shown}") from error


def _example(node: dict[str, Any], definitions: dict[str, Any]) -> object:
    match node:
        case {"$ref": str(path)}:
            return _example(definitions[path.rpartition("/")[2]], definitions)
        case {"anyOf": [first, *_]} | {"oneOf": [first, *_]}:
            return _example(first, definitions)
        case {"const": value} | {"enum": [value, *_]}:
            return value
        case {"type": "object"}:
            return {name: _example(node["properties"][name], definitions) for name in node.get("required", ())}
        case {"type": "array"}:
            return [_example(item, definitions) for item in node.get("prefixItems") or [node.get("items") or {}]]
        case {"type": str(name)} if name in _SCALARS:
            return node.get("maximum", _SCALARS[name])
        case _:
            return _FORMATS.get(node.get("format", ""), _TEXT)
