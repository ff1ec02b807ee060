"""Base classes for results that web applications return as they are. They import pydantic only when pydantic asks."""

# ruff: noqa: ANN401 - schemas are JSON

from collections.abc import Iterator
from functools import cache
from typing import Any, ClassVar

import msgspec


def _to_builtins(value: object) -> Any:
    return msgspec.to_builtins(value, enc_hook=_convert_users_value)


def _convert_users_value(value: Any) -> Any:
    """Convert what msgspec does not know. State, questions and messages may hold anything that can be saved."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, msgspec.msgpack.Ext):
        from protocol.values import arrays, moments

        read = arrays.read if value.code == arrays.CODE else moments.read_anywhere
        decoded = read(value.code, memoryview(value.data))
        return value.data if isinstance(decoded, msgspec.msgpack.Ext) else _to_builtins(decoded)
    return str(value)


def pydantic_serializer(result: Any) -> Any:
    """Pydantic asks for this if a value has no declared type, such as one in a ``dict[str, Any]``."""
    cls: type = type(result)
    return _type_adapter(cls).serializer


@cache
def _type_adapter(cls: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(cls)


class JsonHandle:
    """A handle that ``dict()``, FastAPI and pydantic convert to the strings that identify it."""

    _json_attributes: ClassVar[tuple[str, ...]]

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return ((name, getattr(self, name)) for name in self._json_attributes)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> Any:
        from pydantic_core import core_schema

        serializer = core_schema.plain_serializer_function_ser_schema(dict, when_used="json")
        return core_schema.is_instance_schema(cls, serialization=serializer)

    @classmethod
    def __get_pydantic_json_schema__(cls, _schema: object, _handler: object) -> Any:
        properties = {name: {"type": "string"} for name in cls._json_attributes}
        return {"type": "object", "properties": properties, "required": list(properties)}

    __pydantic_serializer__ = property(pydantic_serializer)


class _StructAsJson:
    """The conversions of a Struct. Type checkers need separate bases for frozen and mutable ones."""

    __slots__ = ()

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        fields: dict[str, Any] = _to_builtins(self)
        return iter(fields.items())

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> Any:
        from pydantic_core import core_schema

        def validate(value: object) -> object:
            try:
                return msgspec.convert(value, cls)
            except msgspec.ValidationError as error:
                raise ValueError(str(error)) from None

        serializer = core_schema.plain_serializer_function_ser_schema(_to_builtins)
        return core_schema.no_info_plain_validator_function(validate, serialization=serializer)

    @classmethod
    def __get_pydantic_json_schema__(cls, _schema: object, _handler: object) -> Any:
        (root,), definitions = msgspec.json.schema_components([cls], ref_template="{name}")

        # pydantic refuses references to definitions that it has not generated.
        def inline(node: Any) -> Any:
            if isinstance(node, list):
                return list(map(inline, node))
            if not isinstance(node, dict):
                return node
            if "$ref" in node:
                return inline(definitions[node["$ref"]])
            return {name: inline(value) for name, value in node.items()}

        return inline(root)

    __pydantic_serializer__ = property(pydantic_serializer)


class JsonStruct(_StructAsJson, msgspec.Struct):
    """A Struct that ``dict()``, FastAPI and pydantic can convert to JSON."""


class FrozenJsonStruct(_StructAsJson, msgspec.Struct, frozen=True):
    """An immutable `JsonStruct`."""
