"""Describes the JSON of messages and replies as JSON Schema, for generated clients and for forms.

It works from `described`, because msgspec's own generator refuses types that a message may have, such as a union of
dataclasses. A class has two schemas: a field with a default may be missing from input, but is present in output.
"""

# ruff: noqa: ANN401 - type descriptions, and classes of the user's

from __future__ import annotations

import inspect
import re
from collections.abc import Container, Iterator
from contextlib import suppress
from enum import Enum
from itertools import combinations, count
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.exact import Choice, record_class
from participant.state.encoding.model_fields import TYPE
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.records import declared_type
from participant.state.encoding.saved_names import rename_in_schema
from participant.state.encoding.unknown_fields import name_of

JsonSchema: TypeAlias = dict[str, Any]

_CONSTRAINTS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")


def any_of(options: list[JsonSchema]) -> JsonSchema:
    """Return the union of these schemas, without duplicates."""
    distinct = [option for index, option in enumerate(options) if option not in options[:index]]
    return distinct[0] if len(distinct) == 1 else {"anyOf": distinct}


class JsonTypes:
    """Builds schemas that share their `definitions`. A reference is `prefix` and the name of a definition."""

    def __init__(self, prefix: str, *, is_output: bool = False) -> None:
        self._prefix = prefix
        self._is_output = is_output
        self._names: dict[object, str] = {}
        self._described: list[shape.Type] = []
        """Keeps descriptions alive while their ``id`` is a key of `_names`."""
        self.definitions: dict[str, JsonSchema] = {}

    def of(self, info: shape.Type, name: str = "") -> JsonSchema:
        """Return a type's schema. `name` replaces that of its class."""
        match info:
            case shape.Metadata():
                return self.of(info.type) | (info.extra_json_schema or {})
            case Choice():
                return self._reference(info, "Union")  # an alias may contain itself
            case shape.UnionType():
                return any_of([self.of(member) for member in info.types])
            case shape.CollectionType():
                return {"type": "array", "items": self.of(info.item_type)}
            case shape.TupleType():
                return _tuple([self.of(item) for item in info.item_types])
            case shape.DictType():
                return {"type": "object", "additionalProperties": self.of(info.value_type) or True}
            case shape.EnumType():
                return {"enum": [member.value for member in info.cls]}
            case shape.LiteralType():
                return {"enum": list(info.values)}
            case _ if hasattr(info, "cls"):
                return self._reference(info, name or name_of(info))
            case _:
                return _scalar(info)

    def indistinguishable_members(self) -> Iterator[tuple[str, str]]:
        """Yield the pairs of classes in a union whose JSON has the same fields, with the same types."""
        for members in _unions_in(self.definitions):
            names = [member["$ref"].removeprefix(self._prefix) for member in members if "$ref" in member]
            # A custom schema may refer to another document.
            records = [name for name in names if "properties" in self.definitions.get(name, {})]
            for first, second in combinations(records, 2):
                if self.definitions[first]["properties"] == self.definitions[second]["properties"]:
                    yield first, second

    def _reference(self, info: Any, name: str) -> JsonSchema:
        key = getattr(info, "cls", id(info))
        if key not in self._names:
            self._described.append(info)
            name = self._names[key] = unused_name(name, self.definitions)
            self.definitions[name] = {}  # reserves the name, since the type may contain itself
            self.definitions[name] = self._definition(info, name)
        return {"$ref": self._prefix + self._names[key]}

    def _definition(self, info: Any, name: str) -> JsonSchema:
        if isinstance(info, Choice):
            return any_of([self._member(member) for member in info.types])
        if not isinstance(info, shape.CustomType):
            return self._record(info)
        if is_pydantic(info.cls):
            with suppress(Exception):  # a model may have a field without a JSON Schema
                return self._model(info.cls, name)
        return {"description": f"{info.cls.__name__} has no JSON Schema, so only the agent checks it."}

    def _member(self, info: shape.Type) -> JsonSchema:
        """Input may name its member of a union, since two classes may have the same fields."""
        if self._is_output or not isinstance(info, shape.DataclassType):
            return self.of(info)
        return {"allOf": [self.of(info), {"type": "object", "properties": {TYPE: {"enum": [name_of(info)]}}}]}

    def _record(self, info: Any) -> JsonSchema:
        properties: dict[str, JsonSchema] = {}
        if getattr(info, "tag", None) is not None:
            properties[info.tag_field] = {"enum": [info.tag]}
        required = list(properties)
        for field in info.fields:
            properties[field.encode_name] = self.of(field.type) | ({} if self._is_output else _default(field))
            if field.required or (self._is_output and _is_always_encoded(info, field)):
                required.append(field.encode_name)
        if isinstance(info, shape.NamedTupleType) or getattr(info, "array_like", False):
            return _tuple(list(properties.values())) | {"minItems": len(required)}
        return {"type": "object", "properties": properties, "required": required} | _description(record_class(info))

    def _model(self, cls: Any, name: str) -> JsonSchema:
        # Nested definitions are named after their owner, since pydantic keeps names distinct only within one call.
        schema: JsonSchema = cls.model_json_schema(
            mode="serialization" if self._is_output else "validation", ref_template=f"{self._prefix}{name}.{{model}}"
        )
        rename_in_schema(schema, cls)
        self.definitions |= {f"{name}.{inner}": definition for inner, definition in schema.pop("$defs", {}).items()}
        return schema


def unused_name(wanted: str, taken: Container[str]) -> str:
    """Return a name that OpenAPI allows for a schema. It is numbered if `wanted` is taken."""
    legal = re.sub(r"[^A-Za-z0-9.-]", "_", wanted)
    candidates = (legal if number == 1 else f"{legal}{number}" for number in count(1))
    return next(name for name in candidates if name not in taken)


def _unions_in(schema: object) -> Iterator[list[JsonSchema]]:
    """Yield the members of each union at any depth, since a pydantic model has its unions inline."""
    if isinstance(schema, dict):
        if isinstance(members := schema.get("anyOf"), list):
            yield [member for member in members if isinstance(member, dict)]
        schema = list(schema.values())
    if isinstance(schema, list):
        for part in schema:
            yield from _unions_in(part)


def _tuple(items: list[JsonSchema]) -> JsonSchema:
    schema: JsonSchema = {"type": "array", "minItems": len(items), "maxItems": len(items)}
    return schema | {"prefixItems": items} if items else schema


def _scalar(info: shape.Type) -> JsonSchema:
    if isinstance(info, shape.AnyType | shape.RawType | shape.ExtType):
        return {}
    constraints = {name: getattr(info, name) for name in _CONSTRAINTS if hasattr(info, name)}
    return msgspec.json.schema(Annotated[declared_type(info), msgspec.Meta(**constraints)])


def _default(field: shape.Field) -> JsonSchema:
    if not isinstance(field.default, bool | int | float | str | Enum):
        return {}
    return {"default": msgspec.to_builtins(field.default)}


def _is_always_encoded(record: Any, field: shape.Field) -> bool:
    if isinstance(record, shape.StructType) and record_class(record).__struct_config__.omit_defaults:
        return False
    has_default = field.default is not msgspec.NODEFAULT and field.default is not msgspec.UNSET
    return has_default or field.default_factory is not msgspec.NODEFAULT


def _description(cls: type) -> JsonSchema:
    text = inspect.cleandoc(cls.__doc__ or "")
    is_generated = text.startswith(f"{cls.__name__}(")  # a dataclass without a docstring has its signature there
    return {"description": text} if text and not is_generated else {}
