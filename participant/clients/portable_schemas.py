"""Respells the schemas of an OpenAPI document, so that stock generators of clients read them as they are meant.

No rule changes what a client may send or receive. The tests run openapi-typescript, openapi-python-client and OpenAPI
Generator for Go on the result.
"""

from __future__ import annotations

import re
from itertools import count
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.state.encoding.json_types import JsonSchema

SCHEMAS: Final = "#/components/schemas/"
_Named: TypeAlias = "dict[str, JsonSchema]"
_FORMATS: Final = {"integer": "int64", "number": "double"}
_RECEIVED: Final = ("Output.", "Answered.", "Pending.")
_JSON_TYPES: Final = {bool: "boolean", int: "integer", str: "string"}


def make_portable(document: dict[str, Any]) -> None:
    """Change the document in place. It may have been through this before."""
    named: _Named = document["components"]["schemas"]
    roots = [*named.values(), *_schemas_of_routes(document["paths"])]
    everything = [schema for root in roots for schema in _all_inside(root)]
    for schema in everything:
        # A class would be named after its title, which `Input.X` shares with `Output.X`.
        schema.pop("title", None)
        _inline_enum(schema, named)
        _state_scalar_type(schema)
        _merge_all_of(schema, named)
    for schema in everything:
        _simplify_union(schema, named)
        _fold_optional(schema)
    _respell_nulls(roots)
    _name_constants(named)
    _separate_names(document)


def _schemas_of_routes(part: object) -> Iterator[JsonSchema]:
    if isinstance(part, dict):
        for key, child in part.items():
            yield from (child,) if key == "schema" else _schemas_of_routes(child)
    elif isinstance(part, list):
        for child in part:
            yield from _schemas_of_routes(child)


def _all_inside(schema: object) -> Iterator[JsonSchema]:
    """Yield the schemas inside one, and then itself. References are not followed."""
    if not isinstance(schema, dict):
        return
    children = [*schema.get("properties", {}).values(), *schema.get("patternProperties", {}).values()]
    children += (schema.get(key) for key in ("items", "additionalProperties", "propertyNames"))
    children += (child for key in ("anyOf", "oneOf", "allOf", "prefixItems") for child in schema.get(key, ()))
    for child in children:
        yield from _all_inside(child)
    yield schema


def _resolved(schema: JsonSchema, named: _Named) -> JsonSchema:
    while (target := named.get(schema.get("$ref", "").removeprefix(SCHEMAS), schema)) is not schema:
        schema = target
    return schema


# --- single schemas ---------------------------------------------------------------------------------------------------


def _inline_enum(schema: JsonSchema, named: _Named) -> None:
    """In Go, the members of all named enums share one namespace, and an enum of a pydantic model has several names."""
    target = _resolved(schema, named)
    if target is not schema and ("enum" in target or "const" in target):
        del schema["$ref"]
        schema.update({key: target[key] for key in ("type", "enum", "const") if key in target})
        target["x-internal"] = True  # OpenAPI Generator skips it, and the others keep its name


def _state_scalar_type(schema: JsonSchema) -> None:
    choices = [schema["const"]] if "const" in schema else schema.get("enum", ())
    types = {_JSON_TYPES.get(type(choice)) for choice in choices}
    if len(types) == 1 and None not in types:
        schema.setdefault("type", types.pop())
        schema.pop("const", None)
        schema.pop("enum", None)
        # For `const`, a caller in Python writes the value itself. But an optional number gives invalid code.
        is_constant = len(choices) == 1 and schema["type"] != "integer"
        schema.update({"const": choices[0]} if is_constant else {"enum": choices})
    if schema.get("format") in {"decimal", "binary"}:
        del schema["format"]  # both are strings in JSON, but would become a float and a file
    if isinstance(json_type := schema.get("type"), str) and json_type in _FORMATS:
        schema.setdefault("format", _FORMATS[json_type])  # otherwise it gets 32 bits


def _merge_all_of(schema: JsonSchema, named: _Named) -> None:
    """Copy the properties of included objects. Beside a single one, the schema's own would be ignored."""
    included = [_resolved(part, named) for part in schema.get("allOf", ())]
    for part in included:
        _merge_all_of(part, named)
    if not included or not all("properties" in part for part in included):
        return
    del schema["allOf"]
    parts = (*included, schema)
    schema["type"] = "object"
    schema["properties"] = {name: child for part in parts for name, child in part.get("properties", {}).items()}
    if required := list(dict.fromkeys(name for part in parts for name in part.get("required", ()))):
        schema["required"] = required


def _simplify_union(schema: JsonSchema, named: _Named) -> None:
    """A client takes the first member that it can decode, so the one that requires most comes first."""
    if "discriminator" in schema and "oneOf" in schema:
        # The tag makes the two the same, but Go ignores it in `oneOf`, and fails if two members have equal fields.
        schema["anyOf"] = schema.pop("oneOf")
    members = schema.get("anyOf", ())
    if not members or not all(isinstance(member, dict) for member in members):
        return
    if any(_resolved(member, named).keys() <= {"description"} for member in members):
        del schema["anyOf"]  # one member allows anything
    else:
        members.sort(key=lambda member: -len(_resolved(member, named).get("required", ())))


def _fold_optional(schema: JsonSchema) -> None:
    """Write ``X | None`` as one schema with two types.

    Given a union, OpenAPI Generator marks the member as nullable, and with it other schemas that are equal to it.
    """
    members = schema.get("anyOf", ())
    others = [member for member in members if member != {"type": "null"}]
    if len(members) != 2 or len(others) != 1:
        return
    (member,) = others
    if not isinstance(member.get("type"), str) or "const" in member:
        return
    del schema["anyOf"]
    schema.update(member | schema | {"type": [member["type"], "null"]})
    if "enum" in member:
        schema["enum"] = [*member["enum"], None]


def _respell_nulls(roots: list[JsonSchema]) -> None:
    """Outside a union, the type ``null`` becomes Go's ``nil``, which is no type."""
    everything = [schema for root in roots for schema in _all_inside(root)]
    in_unions = {id(member) for schema in everything for member in schema.get("anyOf", ())}
    for schema in everything:
        if schema.get("type") == "null" and id(schema) not in in_unions:
            del schema["type"]
            schema["enum"] = [None]


# --- names ------------------------------------------------------------------------------------------------------------


def _name_constants(named: _Named) -> None:
    """Go checks only a constant that has a type of its own. Otherwise it cannot tell two replies apart by theirs."""
    for name, record in list(named.items()):
        if name.startswith(_RECEIVED):
            for key, field in record.get("properties", {}).items():
                if field.get("type") == "string" and "const" in field:
                    own_name = f"{name}.{re.sub(r'[^A-Za-z0-9]', '_', key)}.const"
                    member = f"{_class_name(own_name).upper()}_VALUE"
                    named[own_name] = {"type": "string", "const": field["const"], "x-enum-varnames": [member]}
                    record["properties"][key] = {"$ref": SCHEMAS + own_name}


def _separate_names(document: dict[str, Any]) -> None:
    """Number the schemas that would get the same class, such as `MessageForm` and `Message.form`."""
    named: _Named = document["components"]["schemas"]
    taken = set(map(_class_name, named))

    def numbered(name: str) -> str:
        free = next(f"{name}{number}" for number in count(2) if _class_name(f"{name}{number}") not in taken)
        taken.add(_class_name(free))
        return free

    first_with: dict[str, str] = {}
    renamed = {}
    for name in list(named):
        if first_with.setdefault(_class_name(name), name) != name:
            new_name = numbered(name)
            named[new_name] = named.pop(name)
            renamed[SCHEMAS + name] = SCHEMAS + new_name
    _replace_references(document, renamed)

    # An inline enum, dict or union is named after its place: `status` in `Order` like the class `OrderStatus`.
    for name, record in named.items():
        for key, field in record.get("properties", {}).items():
            gets_class = field.keys() & {"enum", "anyOf", "oneOf"} or "object" in field.get("type", ())
            if gets_class and _class_name(name + key) in taken:
                record["properties"][key] = field | {"title": numbered(f"{name}.{key}")}


def _class_name(name: str) -> str:
    """What is left of a name in any generated language, or on a file system that ignores case."""
    return re.sub(r"[^a-z0-9]", "", name.lower())


def _replace_references(part: object, renamed: dict[str, str]) -> None:
    if isinstance(part, dict):
        # Not only under `$ref`: a discriminator's mapping has references too.
        part.update({key: renamed[text] for key, text in part.items() if isinstance(text, str) and text in renamed})
        part = list(part.values())
    if isinstance(part, list):
        for child in part:
            _replace_references(child, renamed)
