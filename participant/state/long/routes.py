"""Finds the long lists and dicts (*parts*) inside a value, so that they can be encoded incrementally.

The rest of the value, with these emptied, is its *shell*. A route passes only through records and dicts that are saved
field by field, because user code such as ``__post_init__`` must never see a shell.
"""

from __future__ import annotations

from copy import copy
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.exact import record_class, runs_code
from participant.state.encoding.model_fields import codecs_of, enum_value_fields, has_post_init
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.records import declared_type
from participant.state.encoding.schema import Schema
from participant.state.long.blocks import size_of
from participant.state.long.split import Path, container_of, entries

PART_BYTES_MIN: Final = 4 * 1024
"""A shorter list stays in the shell."""
PARTS_MAX: Final = 64
"""Each part costs every turn some microseconds. A dict with more entries is a part itself."""
_DEPTH_MAX: Final = 6

_schema_of: Final = lru_cache(1024)(Schema)


class Route(NamedTuple):
    """The access path to a list or dict inside a value."""

    steps: tuple[tuple[type, Any], ...]
    """The class of each object on the path, and the key or attribute to follow."""
    schema: Schema

    def follow(self, value: Any) -> Any:  # noqa: ANN401 - any value
        """Return the list or dict at this path, or None if the value has none there."""
        for cls, name in self.steps:
            if type(value) is not cls:
                return None
            value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
        return value if type(value) is self.schema.container else None

    def emptied(self, value: Any, depth: int = 0) -> Any:  # noqa: ANN401 - any value
        """A shallow copy of the value, with an empty list or dict there."""
        if depth == len(self.steps):
            return type(value)()
        cls, name = self.steps[depth]
        if cls is dict:
            return {**value, name: self.emptied(value[name], depth + 1)}
        inner = self.emptied(getattr(value, name), depth + 1)
        if isinstance(value, msgspec.Struct):
            return msgspec.structs.replace(value, **{name: inner})
        value = copy(value)
        object.__setattr__(value, name, inner)
        return value


def routes_in(data: bytes, info: shape.Type, steps: tuple[tuple[type, Any], ...] = ()) -> dict[Path, Route]:
    """Choose where to split an encoded value. An empty path means that the value itself is the long list or dict."""
    container = container_of(data)
    if container is None or len(data) < PART_BYTES_MIN:
        return {}
    info = _bare(info, container)
    schema = _part_schema(info, container)
    as_one_part: dict[Path, Route] = {} if schema is None else {(): Route(steps, schema)}
    if container is list or len(steps) == _DEPTH_MAX:
        return as_one_part
    if as_one_part and size_of(data)[0] > PARTS_MAX:
        return as_one_part
    routes: dict[Path, Route] = {}
    shell_bytes = len(data)
    largest_entry_bytes = 0
    for key, encoded in entries(data).items():
        if len(encoded) < PART_BYTES_MIN or container_of(key):
            continue
        step = _step(info, msgspec.msgpack.decode(key))
        if not step:
            continue
        cls, name, inner = step
        if below := routes_in(encoded, inner, (*steps, (cls, name))):
            routes |= {(key, *path): route for path, route in below.items()}
            shell_bytes -= len(encoded)
            largest_entry_bytes = max(largest_entry_bytes, len(encoded))
    # Each turn encodes the shell. In a dict that is not split, it encodes the entry that has changed.
    is_split_dearer = shell_bytes > largest_entry_bytes or len(routes) > PARTS_MAX
    return as_one_part if as_one_part and is_split_dearer else routes


def _bare(info: shape.Type, container: type) -> shape.Type:
    if isinstance(info, shape.Metadata):
        return _bare(info.type, container)
    if isinstance(info, shape.UnionType):
        options = [option for option in info.types if not isinstance(option, shape.NoneType)]
        return _bare(options[0], container) if len(options) == 1 else info
    return _schema_of(container).info if isinstance(info, shape.AnyType) else info


def _part_schema(info: shape.Type, container: type) -> Schema | None:
    """Return the schema of a list or dict type, or None if splitting would lose a constraint like ``min_length``."""
    if not isinstance(info, shape.ListType if container is list else shape.DictType):
        return None
    try:
        schema = _schema_of(declared_type(info))
        same = schema.info == info
    except TypeError, RecursionError:  # a type that contains itself cannot be compared
        return None
    return schema if same else None


def _step(info: shape.Type, key: object) -> tuple[type, Any, shape.Type] | None:
    """Return (class, key or attribute, value type) for an encoded map key, or None if a route cannot follow it."""
    if isinstance(info, shape.DictType):
        wanted = {shape.StrType: str, shape.AnyType: str, shape.IntType: int}.get(type(info.key_type))
        return (dict, key, info.value_type) if type(key) is wanted else None
    if isinstance(info, shape.CustomType) and is_pydantic(info.cls) and isinstance(key, str):
        model: Any = info.cls
        codecs = codecs_of(model)
        plain = None not in codecs.values() and not (has_post_init(model) or enum_value_fields(model))
        if plain and isinstance(codec := codecs.get(key), Schema) and not model.model_fields[key].exclude:
            return model, key, codec.info
    if isinstance(info, shape.TypedDictType | shape.StructType | shape.DataclassType):
        cls = dict if isinstance(info, shape.TypedDictType) else record_class(info)
        if isinstance(info, shape.StructType):
            plain = not record_class(info).__struct_config__.omit_defaults
        else:
            plain = not hasattr(cls, "__copy__") and not hasattr(cls, "__attrs_attrs__")
        if plain and not runs_code(cls):
            return next(((cls, field.name, field.type) for field in info.fields if field.encode_name == key), None)
    return None
