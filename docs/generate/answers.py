"""Derives JSON schemas for the HTTP API's responses from the code that builds them.

A *document* is a JSON object in a response, and its *maker* is the Struct or function that defines it. For a function,
the schema comes from its largest outermost dict literal. A comment after or above a key becomes the key's description.
"""

from __future__ import annotations

import ast
import inspect
import io
import re
import tokenize
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum
from functools import reduce
from importlib import import_module
from textwrap import dedent
from types import FunctionType, NoneType
from typing import Annotated, Any, Final, Literal, TypeAlias, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from docs.generate.inference import Scope, attribute, element, is_map, members, parsed, result
from docs.generate.text import anchor, described, plain, sections

Schema: TypeAlias = dict[str, Any]

SCHEMAS: Final = "#/components/schemas/"
NULL: Final[Schema] = {"type": "null"}
JSON_VALUE: Final[Schema] = {
    "title": "JSON value",
    "description": "Any JSON that the application's own types encode to, such as a message or a step's result.",
}
"""It lists no types, because generators read ``object`` without properties as an empty object."""
_PLAIN: Final = {bool: "boolean", int: "integer", float: "number", str: "string", NoneType: "null", dict: "object"}
TITLES: Final = {
    "views.epoch_full": "epoch",
    "views.epoch_short": "epoch in a list",
    "views.fork_of": "origin of a fork",
    "views.counts": "epochs in numbers",
    "views._member": "part of a member",
    "views._abort": "abort",
    "blame.why": "reasons",
    "waiting_agents.participant": "waiting at a participant",
    "waiting_agents.document": "waiting",
    "stored_epochs._read_agents": "agent in a list of an epoch",
    "operator_requests.agents": "agent",
    "operator_requests.listing": "page",
    "agent_messages._take": "taken message",
    "documents.shown_effect": "effect",
    "documents.shown_question": "question",
    "history.Message": "message in a turn",
    "history.Timer": "timer that a turn has set",
    "history.Output": "output of a turn",
    "history.Step": "step in a turn",
    "history.Unanswered": "gap in a history",
    "reader.document": "agent in an epoch",
    "reader.shown_message": "message",
    "reader.shown_letter": "dead letter",
    "dead_letters._decide": "retry or drop",
    "reader.shown_step": "finished step",
    "reader.shown_question": "open question",
    "reader.shown_output": "held output",
}
"""``module.maker`` -> document title, from which the public schema name is derived. The default is the maker's name."""


class Answers:
    """Collects the documents that routes refer to, and builds their schemas."""

    def __init__(self) -> None:
        self._makers: dict[str, Any] = {}

    def linked(self, text: str, module: dict[str, Any]) -> str:
        """Replace each backticked maker name in a docstring with a link to its document.

        Args:
            text: The docstring. Names are dotted paths, absolute or relative to the module: `views.epoch_short`.
            module: The globals of the function that has the docstring.
        """

        def link(match: re.Match[str]) -> str:
            maker = named(match[1], module)
            is_key = "." not in match[1] and text.startswith(":", match.end())
            return match[0] if maker is None or is_key else f"[{self._title(maker)}](#{anchor(self._title(maker))})"

        return re.sub(r"`([A-Za-z_.]+)`", link, text)

    def _title(self, maker: Any) -> str:  # noqa: ANN401 - a function or class
        name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", maker.__name__).replace("_", " ").lower().strip()
        title = TITLES.get(f"{maker.__module__.rpartition('.')[2]}.{maker.__name__}", name)
        assert self._makers.setdefault(title, maker) is maker, f"two documents are called {title}: see TITLES"
        return title

    def reference(self, maker: Any) -> Schema:  # noqa: ANN401 - a function or class
        """Register the maker's document, and return a ``$ref`` to it."""
        return {"$ref": SCHEMAS + _key(self._title(maker))}

    def schemas(self) -> dict[str, Schema]:
        """Return the schemas of all registered documents, and of those that they refer to."""
        done: dict[str, Schema] = {}
        while pending := sorted(self._makers.keys() - done.keys()):
            for title in pending:
                maker = self._makers[title]
                schema = self._of_class(maker) if inspect.isclass(maker) else self._of_function(maker)
                done[title] = {"title": title, "description": plain(sections(maker)[0].partition("\n\n")[0]), **schema}
        return {_key(title): done[title] for title in sorted(done)}

    def _of_class(self, maker: Any) -> Schema:  # noqa: ANN401 - a Struct
        texts = {name: text for cls in maker.__mro__[-4::-1] for name, text in described(cls).items()}
        keys = dict(zip(maker.__struct_fields__, maker.__struct_encode_fields__, strict=True))
        properties = {
            key: with_description(
                self.of_type(object if Any in members(kind := attribute(maker, name)) else kind),
                texts[name].replace("None:", "null:"),
            )
            for name, key in keys.items()
        }
        always = [key for name, key in keys.items() if msgspec.UnsetType not in members(attribute(maker, name))]
        required = [] if maker.__struct_config__.omit_defaults else always
        return _with({"type": "object", "properties": properties}, "required", required)

    def _of_function(self, maker: FunctionType) -> Schema:
        literals = [node for node in ast.walk(parsed(maker)) if isinstance(node, ast.Dict)]
        inner = {child for node in literals for value in node.values for child in ast.walk(value)}
        literals = [node for node in literals if node not in inner]
        return self.of_value(max(literals, key=lambda node: len(node.keys)), Scope(maker), _comments(maker))

    def of_type(self, kind: Any) -> Schema:  # noqa: ANN401 - a type
        """Return the JSON schema of a type. An unknown type gets the empty schema, which allows anything."""
        origin = get_origin(kind) or kind
        parts = get_args(kind)
        if len(members(kind)) > 1:
            return any_of(*(self.of_type(member) for member in members(kind) if member is not msgspec.UnsetType))
        if origin is Annotated or hasattr(kind, "__supertype__"):
            return self.of_type(parts[0] if parts else kind.__supertype__)
        if origin is Literal or (inspect.isclass(kind) and issubclass(kind, Enum)):
            values = list(parts) or [member.value for member in kind]
            return self.of_type(type(values[0])) | {"enum": values}
        if is_map(kind):
            return _with({"type": "object"}, "additionalProperties", self.of_type((*parts, int)[1]))
        if not inspect.isclass(origin):
            return self.reference(kind) if _makes_document(kind) else {}
        if origin in {object, msgspec.Raw}:
            return {"$ref": f"{SCHEMAS}JsonValue"}
        if is_typeddict(origin):
            properties = {name: self.of_type(hint) for name, hint in get_type_hints(origin).items()}
            return {"type": "object", "properties": properties, "required": sorted(vars(origin)["__required_keys__"])}
        if origin in _PLAIN:
            return {"type": _PLAIN[origin]}
        if issubclass(origin, msgspec.Struct) and not origin.__struct_config__.array_like:
            return self.reference(origin)
        if issubclass(origin, Collection) and not issubclass(origin, str | bytes) and not hasattr(origin, "_fields"):
            return _with({"type": "array"}, "items", self.of_type(element(kind)))
        return {}

    def of_value(self, node: ast.AST, scope: Scope, comments: dict[int, str], *, alone: bool = False) -> Schema:
        """Return the schema of an expression. `alone` means that it is the entire value of a dict key."""
        match node:
            case ast.Dict():
                return self._of_dict(node, scope, comments)
            case ast.DictComp(value=ast.expr() as value):
                return _with({"type": "object"}, "additionalProperties", self.of_value(value, scope, comments))
            case ast.ListComp(elt=value):
                return _with({"type": "array"}, "items", self.of_value(value, scope, comments))
            case ast.Constant(value=None) if alone:
                return {}  # it is filled in later
            case ast.Call(func=ast.Name(id="list"), args=[ast.Call(func=ast.Name(id="map"), args=[function, _])]):
                return _with({"type": "array"}, "items", self.of_value(ast.Call(function, [], []), scope, comments))
            case ast.Subscript(value=ast.ListComp() as rows, slice=ast.Slice()):
                return self.of_value(rows, scope, comments)
            case ast.IfExp(body=if_true, orelse=ast.List(elts=[])):
                return self.of_value(if_true, scope, comments)
            case ast.IfExp(body=if_true, orelse=if_false):
                return any_of(self.of_value(if_true, scope, comments), self.of_value(if_false, scope, comments))
            case ast.Call(func=function) if _makes_document(called := scope.called(function)):
                return any_of(self.reference(called), *[NULL] * (NoneType in members(result(called))))
            case ast.Call(func=function) if getattr(scope.called(function), "__annotations__", {}).get("return") in {
                "Any",
                Any,
            }:
                return self.of_type(object)
            case _:
                return self.of_type(scope.type_of(node))

    def _of_dict(self, node: ast.Dict, scope: Scope, comments: dict[int, str]) -> Schema:
        properties = {}
        included = []
        for key, value in zip(node.keys, node.values, strict=True):
            if isinstance(key, ast.Constant):
                inner = self.of_value(value, scope, {**comments, key.lineno: ""}, alone=True)
                properties[str(key.value)] = with_description(inner, comments.get(key.lineno, ""))
            elif key is None and "$ref" in (inner := self.of_value(value, scope, comments)):
                included.append(inner)
        schema = _with(_with({"type": "object"}, "allOf", included), "properties", properties)
        return _with(schema, "required", list(properties))


def any_of(*schemas: Schema) -> Schema:
    """Return the union of the schemas, flattened and without duplicates, with null last."""
    flat = [option for schema in schemas for option in schema.get("anyOf", [schema])]
    options = sorted((option for index, option in enumerate(flat) if option not in flat[:index]), key=NULL.__eq__)
    if {} in options:
        return {}
    return options[0] if len(options) == 1 else {"anyOf": options}


def untyped(part: object) -> Iterator[tuple[Schema, str]]:
    """Yield ``(properties, key)`` for each property under `part` whose type is not fully known."""
    if isinstance(part, dict):
        properties = part.get("properties", {})
        yield from ((properties, name) for name, schema in list(properties.items()) if not _is_typed(schema))
        for child in part.values():
            yield from untyped(child)
    elif isinstance(part, list):
        for child in part:
            yield from untyped(child)


def _is_typed(schema: Schema) -> bool:
    if "anyOf" in schema:
        return all(map(_is_typed, schema["anyOf"]))
    if schema.get("type") == "array":
        return _is_typed(schema.get("items", {}))
    if schema.get("type") == "object" and not schema.keys() & {"properties", "allOf"}:
        return _is_typed(schema.get("additionalProperties", {}))
    return "type" in schema or "$ref" in schema


def with_description(schema: Schema, text: str) -> Schema:
    """Return the schema with `text` as its description, unless `text` is empty."""
    return _with(schema, "description", text)


def _with(schema: Schema, key: str, value: object) -> Schema:
    return {**schema, key: value} if value else schema


def _key(title: str) -> str:
    return title.title().replace(" ", "")


def _comments(function: FunctionType) -> dict[int, str]:
    """Map line numbers to comments. A comment on a line of its own belongs to the next line."""
    return {
        token.start[0] + token.line.lstrip().startswith("#"): token.string.removeprefix("# ").partition("  # ")[0]
        for token in tokenize.generate_tokens(io.StringIO(dedent(inspect.getsource(function))).readline)
        if token.type == tokenize.COMMENT and not token.string.startswith("# noqa")
    }


def _makes_document(called: object) -> bool:
    return (
        isinstance(called, FunctionType)
        and str(called.__annotations__.get("return")).startswith("dict[str, Any]")
        and any(isinstance(node, ast.Dict) and node.keys for node in ast.walk(parsed(called)))
    )


def named(path: str, module: dict[str, Any]) -> Any:  # noqa: ANN401 - a function, a class or None
    """Resolve a dotted path to a function or class, or return None."""
    first, *rest = path.split(".")
    target = module.get(first)
    for length in range(len(rest), 0, -1) if target is None else ():
        with suppress(ImportError):
            target, rest = import_module(".".join([first, *rest[: length - 1]])), rest[length - 1 :]
            break
    target = reduce(lambda owner, name: getattr(owner, name, None), rest, target)
    return target if inspect.isfunction(target) or inspect.isclass(target) else None
