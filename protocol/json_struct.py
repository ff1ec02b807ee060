"""A base class for results that web applications return as they are. It imports pydantic only when pydantic asks."""

# ruff: noqa: ANN401 - schemas are JSON

from collections.abc import Iterator
from typing import Any

import msgspec


class JsonStruct(msgspec.Struct):
    """A Struct that ``dict()``, FastAPI and pydantic can convert to JSON."""

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(msgspec.to_builtins(self).items())

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> Any:
        from pydantic_core import core_schema

        def validate(value: object) -> object:
            try:
                return msgspec.convert(value, cls)
            except msgspec.ValidationError as error:
                raise ValueError(str(error)) from None

        serializer = core_schema.plain_serializer_function_ser_schema(msgspec.to_builtins)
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

    @property
    def __pydantic_serializer__(self) -> Any:
        """Used for a value without a declared type, such as one in a ``dict[str, Any]``."""
        from pydantic_core import SchemaSerializer

        return SchemaSerializer(self.__get_pydantic_core_schema__(None, None))
