"""Generates the OpenAPI document: each route's roles, parameters, responses and errors.

Everything is read from the code:

* routes and roles from the aiohttp application;
* parameters from the ``Query:`` and ``Body:`` docstring sections of the functions that read them;
* responses from the handler's ``Returns:`` section;
* errors from wherever the handler or its callees raise them, or list them under ``Refusals:``.

In ``Returns:``, numbers before the colon are statuses. A name in single backticks is a class or function that builds a
JSON document (`docs.generate.answers`). A name in double backticks is a key, and its colon may be followed by a
document or by "a list of". "As ``GET /v1/...``" reuses another route's responses. Types that cannot be inferred are
declared in `docs.generate.stated`.

In ``Body:``, the description of a required key ends with "Required.", or with "Required without ``a`` or ``b``."

The result ships as a file in the package, so a coordinator can serve it without analysing any source.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
from functools import cache
from itertools import chain
from types import FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from unittest.mock import MagicMock

from coordinator.runtime.api.app import build_app
from coordinator.runtime.api.at_host import AtHost, not_here
from coordinator.runtime.api.ledger_reader import LedgerReader
from coordinator.runtime.api.operator_requests import OperatorRequests
from coordinator.runtime.api.replies import ReplyRequests
from coordinator.runtime.api.through_leader import LeaderRouter
from coordinator.runtime.http import access
from coordinator.runtime.http.errors import ApiError, as_api_error
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.leader_client import LeaderClient
from coordinator.runtime.http.named_tokens import require_agent
from coordinator.runtime.participants.connections import ParticipantHub
from coordinator.runtime.participants.inputs import Inputs
from coordinator.runtime.participants.requests import ParticipantRequests
from docs.generate.answers import JSON_VALUE, NULL, SCHEMAS, Answers, Schema, any_of, named, untyped, with_description
from docs.generate.inference import Scope, parsed
from docs.generate.stated import NEWER_KEYS, SOMETIMES, STATED
from docs.generate.text import plain, sections
from participant.clients.portable_schemas import make_portable
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ABOUT: Final = (
    "Any coordinator accepts any request. An operation's `x-roles` lists the roles that may use it, and `x-errors` "
    "its specific error codes. The suffix `_ms` means milliseconds; timestamps count from 1970."
)
JSON: Final = "application/json"
IN_PATH: Final = {
    "agent": "`kind/name`. The slash may be written `%2F`.",
    "epoch": "A number, `latest` for the newest committed epoch, or the name of a savepoint.",
}
ERROR: Final[Schema] = {
    "title": "error",
    "description": "The format of every error response.",
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "message", "hint"],
            "properties": {
                "code": {"type": "string", "description": "a stable, machine-readable identifier"},
                "message": {"type": "string", "description": "a human-readable description"},
                "hint": {"type": "string", "description": "what to do; may be empty"},
                "type": {"type": "string", "description": "for `rejected`: the class of the rejection"},
                "data": {
                    "type": "object",
                    "additionalProperties": {"$ref": f"{SCHEMAS}JsonValue"},
                    "description": "for `rejected`: its attributes",
                },
                "warning": {"type": "string", "description": "for `rejected`: the attributes that JSON cannot hold"},
                "setting": {"type": "string", "description": "for `bad-value`: the name of the value"},
                "problem": {"type": "string", "description": "for `bad-value`: what is wrong with it"},
                "starting": {"type": "boolean", "description": "for `no-agent`: participants are still joining"},
                "differences": {
                    "type": "array",
                    "description": "for `preview-changed`: each consequence as it was shown, and as it is now",
                    "items": {
                        "type": "object",
                        "required": ["before", "now"],
                        "properties": {
                            "before": {"anyOf": [{"$ref": f"{SCHEMAS}Consequence"}, {"type": "null"}]},
                            "now": {"$ref": f"{SCHEMAS}Consequence"},
                        },
                    },
                },
            },
        }
    },
}
ANYTHING: Final = "..."
OWNERS: Final = {
    "self._reader": LedgerReader,
    "self._asking": OperatorRequests,
    "self._replies": ReplyRequests,
    "self._service.events": EventLog,
    "self._service.forward": LeaderClient,
    "service.forward": LeaderClient,
    "self._router": LeaderRouter,
    "self._router.forward": LeaderClient,
    "router.forward": LeaderClient,
    "hub.ingests": Inputs,
    "hub.asks": ParticipantRequests,
    "self._asks": ParticipantRequests,
}
"""Receiver expression in a handler -> its class, for following calls. The API package's own classes are inferred."""
EVERYWHERE: Final = "coordinator.runtime.http."
"""Errors raised in this package can come from any route."""
_QUERY_TYPES: Final[dict[str, Schema]] = {
    "query_flag": {"type": "boolean"},
    "query_number": {"type": "integer", "minimum": 0},
    "get": {"type": "string"},
}
_MENTION: Final = re.compile(
    r"(?P<relation>: a list of |: |each with |With )?`(?P<name>[A-Za-z_.]+)`(?=(?P<after>: whether|:)?)"
)


class Raised(NamedTuple):
    """An API error found in the source."""

    code: str
    status: int
    message: str
    hint: str


def text() -> str:
    """Return the content of ``openapi.json``."""
    portable = json.loads(json.dumps(document()))  # a copy in which no two schemas are one object
    make_portable(portable)
    return json.dumps(portable, indent=1) + "\n"


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI document of the coordinator's API."""
    described_api = described(routes(), STATED)
    _add_optional_keys(described_api["components"]["schemas"])
    return described_api


def _add_optional_keys(schemas: dict[str, Schema]) -> None:
    for place, keys in SOMETIMES.items():
        name, _, list_key = place.partition("/")
        record = schemas[name]["properties"][list_key]["items"] if list_key else schemas[name]
        for key, (declared, description) in keys.items():
            assert key not in record["properties"], f"{key} is inferred for {place}: take it out of SOMETIMES"
            record["properties"][key] = with_description(Answers().of_type(declared), description)
    for name, newer in NEWER_KEYS.items():
        schemas[name]["required"] = [key for key in schemas[name]["required"] if key not in newer]


def described(
    handlers: Iterable[tuple[str, str, Any]], stated: dict[str, dict[str, Any]] | None = None
) -> dict[str, Any]:
    """Build the document for these routes, asserting that each documents its parameters and response."""
    answers = Answers()
    by_title = {f"{method} {path}": Route(path, method, handler, answers) for path, method, handler in handlers}
    paths: dict[str, dict[str, Any]] = {}
    for route in by_title.values():
        paths.setdefault(route.path, {})[route.method.lower()] = route.operation(by_title)
    unused = {(name, key) for name, keys in (stated or {}).items() for key in keys}

    def state(name: str, part: object) -> None:
        for properties, key in untyped(part):
            for prefix, keys in (stated or {}).items():
                if key in keys and f"{name}/".startswith(f"{prefix}/"):
                    properties[key] = with_description(
                        answers.of_type(keys[key]), properties[key].get("description", "")
                    )
                    unused.discard((prefix, key))

    for path, item in paths.items():
        state(path, item)
    schemas = answers.schemas()
    for name, schema in schemas.items():
        state(name, schema)
    assert not unused, f"these keys are inferred or do not exist: take {sorted(unused)} out of STATED"
    error = {"description": "An error.", "content": {JSON: {"schema": {"$ref": f"{SCHEMAS}Error"}}}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Cleancut", "version": __version__, "description": ABOUT},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {"Error": error},
            "schemas": dict(sorted({**schemas, "Error": ERROR, "JsonValue": JSON_VALUE}.items())),
        },
        "x-errors": _errors(by_title.values()),
    }


def routes() -> Iterator[tuple[str, str, Any]]:
    """Yield the path, method and handler of each route, except static files and the participants' control route."""
    service = MagicMock()
    service.config.tls = service.config.http_tls = None
    service.driver.hub.serve = ParticipantHub.serve
    for route in build_app(service).router.routes():
        assert route.resource is not None
        path = route.resource.canonical
        is_api = path in {"/healthz", "/metrics"} or path.startswith("/v1/")
        if route.method != "HEAD" and is_api and path != "/v1/participant":
            yield path, route.method, route.handler


class Route:
    """Describes one route by analysing its handler and all functions that the handler calls."""

    def __init__(self, path: str, method: str, handler: Any, answers: Answers) -> None:  # noqa: ANN401 - a function or method
        self.path = path
        self.method = method
        self._answers = answers
        self._handler: FunctionType = getattr(handler, "__func__", handler)
        self.reached: list[FunctionType] = []
        """The handler and all functions that it calls."""
        self._reach(self._handler, type(getattr(handler, "__self__", None)))
        self._text, doc_sections = sections(self._handler)
        self._returns = doc_sections.get("Returns", {}).get("", "")
        assert self._returns, f"{method} {path}: its handler has no section `Returns:`"

    def _reach(self, function: FunctionType, owner: type) -> None:
        if function not in self.reached:
            self.reached.append(function)
            for called, its_owner in _calls(function, owner):
                self._reach(called, its_owner)

    def operation(self, others: dict[str, Route]) -> dict[str, Any]:
        """Return the route's OpenAPI operation object."""
        summary, _, details = map(plain, self._text.partition("\n\n"))
        roles = sorted(access.allowed_roles(SimpleNamespace(method=self.method, path=self.path)))  # type: ignore[arg-type]
        errors = [error for function in self.reached for error in _errors_of(function)]
        own = (function for function in self.reached if not function.__module__.startswith(EVERYWHERE))
        description = self._answers.linked(self._returns, self._handler.__globals__)
        responses: dict[str, Any] = {
            status: {
                "description": description,
                "content": {media: {"schema": any_of(*schemas)} for media, schemas in forms.items()},
            }
            for status, forms in sorted(self._responses(others).items())
        }
        for status in (*sorted({str(error.status) for error in errors}), "4XX", "5XX"):
            responses.setdefault(status, {"$ref": "#/components/responses/Error"})
        words = re.findall(r"[a-z0-9]+", self.path.removeprefix("/v1"))
        operation = {
            "operationId": "_".join([self.method.lower(), *words]),
            "tags": words[:1],
            "summary": summary,
            "description": details,
            "x-roles": roles,
            "parameters": [*self._in_path(), *self._in_query()],
            "requestBody": self._body(),
            "responses": responses,
            "x-errors": sorted({error.code for function in own for error in _errors_of(function)}),
        }
        return {key: value for key, value in operation.items() if value} | ({} if roles else {"security": []})

    def _in_path(self) -> Iterator[dict[str, Any]]:
        for name in re.findall(r"{(\w+)}", self.path):
            parameter = {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
            yield with_description(parameter, IN_PATH.get(name, ""))

    def _in_query(self) -> Iterable[dict[str, Any]]:
        parameters = {}
        for function in self.reached:
            read = dict(_query_of(function))
            items = sections(function)[1].get("Query", {})
            assert read.keys() <= items.keys(), f"{function.__qualname__} reads {set(read)}: say so under `Query:`"
            for name, description in items.items():
                schema = read.get(name, {"type": "string"})
                parameters[name] = {"name": name, "in": "query", "description": description, "schema": schema}
        return parameters.values()

    def _body(self) -> dict[str, Any]:
        properties: dict[str, Schema] = {}
        description = ""
        for function in self.reached:
            read = _body_of(function)
            items = dict(sections(function)[1].get("Body", {}))
            assert read.keys() <= items.keys() or "*" in items, (
                f"{function.__qualname__} reads {set(read)}: say so under `Body:`"
            )
            description = items.pop("*", description)
            for name in items | read:
                properties[name] = with_description(self._answers.of_type(read.get(name, Any)), items.get(name, ""))
        schema = with_description(
            {"type": "object", "properties": properties, "additionalProperties": False}, description
        )
        for name, field in properties.items():
            if match := re.search(r"Required( without .*)?\.$", field.get("description", "")):
                if match[1]:
                    assert "allOf" not in schema, f"{self.path}: only one key may be required without others"
                    schema["allOf"] = [_requires_any([name, *re.findall(r"`(\w+)`", match[1])])]
                else:
                    schema.setdefault("required", []).append(name)
        required = "required" in schema or "allOf" in schema
        return {"required": required, "content": {JSON: {"schema": schema}}} if properties else {}

    def _responses(self, others: dict[str, Route]) -> dict[str, dict[str, list[Schema]]]:
        """Return the possible response schemas, by status and media type."""
        returns = self._returns
        responses = dict[str, dict[str, list[Schema]]]()
        streams = re.search("server-sent|text/event-stream", f"{self._text} {returns}".lower())
        same_as = re.search(r"[Aa]s (?:by )?`([A-Z]+ /\S+)`", returns)
        if same_as is None or same_as.start():
            forms: dict[str, list[Schema]] = {}
            if returns.startswith("Text"):
                forms["text/plain"] = [{"type": "string"}]
            elif not returns.startswith("A stream") and ((schema := self._schema()) or not streams):
                forms[JSON] = [schema or {"type": "object", "additionalProperties": True}]
            if streams:
                responses["200"] = {"text/event-stream": [{"type": "string"}]}
            for status in re.findall(r"(?:^|or )(\d{3})\b", returns) or ["200"]:
                responses[status] = {**forms, **responses.get(status, {})}
        for status, forms in (others[same_as[1]]._responses(others) if same_as else {}).items():  # noqa: SLF001 - of this class
            for media, schemas in forms.items():
                responses[status] = responses.get(status, {}) | {
                    media: [*responses.get(status, {}).get(media, ()), *schemas]
                }
        return responses

    def _schema(self) -> Schema:
        """Build the response schema from the keys and documents that ``Returns:`` mentions."""
        included: list[Schema] = []
        properties: dict[str, Schema] = {}
        into = properties
        key = ""
        returns = re.sub(r" \(.*?\)", "", self._returns)
        for mention in _MENTION.finditer(returns):
            maker = named(mention["name"], self._handler.__globals__)
            relation = mention["relation"] or ""
            if relation == "With ":
                continue  # it names a parameter
            if mention["after"] and "." not in mention["name"]:
                maker = None  # a key, though a function has its name
            of_key = key and returns[: mention.start()].endswith(f"`{key}`") and relation.startswith(":")
            if maker is None and of_key and "list" in relation:
                into = {}
                properties[key] = {"type": "array", "items": {"type": "object", "properties": into}}
            if maker is None:
                if into is not properties:
                    into[mention["name"]] = self._written(mention["name"])
                elif (key := mention["name"]) not in properties:
                    properties[key] = {"type": "boolean"} if mention["after"] == ": whether" else self._written(key)
            elif of_key:
                schema = self._answers.reference(maker)
                schema = {"type": "array", "items": schema} if "list" in relation else schema
                properties[key] = any_of(schema, NULL) if "null" in returns[mention.end() :] else schema
            elif relation != "each with ":
                included.append(self._answers.reference(maker))
        if len(included) == 1 and not properties:
            return included[0]
        schema = {"type": "object", "allOf": included, "properties": properties}
        return {key: value for key, value in schema.items() if value} if included or properties else {}

    def _written(self, key: str) -> Schema:
        """Infer a key's schema from the first reachable function that has it in a dict literal."""
        for function in self.reached:
            schemas = [
                self._answers.of_value(value, Scope(function), {}, alone=True)
                for node in ast.walk(parsed(function))
                if isinstance(node, ast.Dict)
                for name, value in zip(node.keys, node.values, strict=True)
                if isinstance(name, ast.Constant) and name.value == key
            ]
            if schemas:
                return any_of(*schemas)
        return {}


def _requires_any(keys: Iterable[str]) -> Schema:
    """A constraint for ``allOf``. Generators read ``anyOf`` beside ``properties`` as an alternative to them."""
    value = {"$ref": f"{SCHEMAS}JsonValue"}
    return {"anyOf": [{"type": "object", "properties": {key: value}, "required": [key]} for key in keys]}


@cache
def _calls(function: FunctionType, owner: type) -> list[tuple[FunctionType, type]]:
    """Return the coordinator functions that `function` calls, each with the class of its ``self``."""
    callees = []
    for node in ast.walk(parsed(function)):
        if not isinstance(node, ast.Call):
            continue
        called = None
        callee_owner = owner
        if isinstance(node.func, ast.Name):
            called = function.__globals__.get(node.func.id)
            if inspect.isclass(called) and issubclass(called, ApiError):
                called = called.__init__
        elif isinstance(node.func, ast.Attribute):
            receiver = ast.unparse(node.func.value)
            callee_owner = owner if receiver == "self" else OWNERS.get(receiver, type(None))
            if re.fullmatch(r"self\._\w+", receiver) and receiver not in OWNERS:
                kind = Scope(function).type_of(node.func.value)
                callee_owner = kind if kind.__module__.startswith("coordinator.runtime.api.") else callee_owner
            called = getattr(callee_owner, node.func.attr, None)
        if isinstance(called, FunctionType) and called.__module__.startswith("coordinator.runtime."):
            callees.append((called, callee_owner))
    return callees


def _query_of(function: FunctionType) -> Iterator[tuple[str, Schema]]:
    for node in ast.walk(parsed(function)):
        match node:
            case ast.Call(func=ast.Name(id=reader), args=[_, ast.Constant(value=str(name)), *_]) if (
                reader in _QUERY_TYPES
            ):
                yield name, _QUERY_TYPES[reader]
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if ast.unparse(node.func) == "request.query.get":
                yield name, _QUERY_TYPES["get"]
            case _:
                pass


def _body_of(function: FunctionType) -> dict[str, type]:
    """Return the request body keys that the function reads, with their types."""
    for node in ast.walk(parsed(function)):
        match node:
            case (
                ast.Call(func=ast.Name(id="read_object" | "read_large_object"), args=[_, known, *_])
                | ast.Compare(ops=[ast.NotIn()], comparators=[ast.Name(id="_KEYS") as known])
            ):
                return dict(eval(ast.unparse(known), function.__globals__))  # noqa: S307 - our own code
            case _:
                pass
    return {}


@cache
def _errors_of(function: FunctionType) -> tuple[Raised, ...]:
    return (*_raised(function), *_refusals(function))


def _raised(function: FunctionType) -> Iterator[Raised]:
    """Yield the errors that a function constructs, such as ``ApiError(404, "no-epoch", message, hint)``."""
    for node in ast.walk(parsed(function)):
        match node:
            case ast.Call(args=[ast.Constant(value=int(status)), ast.Constant(value=str(code)), message, *more]):
                yield Raised(code, status, _shown(message), _shown(more[0]) if more else "")
            case _:
                pass


def _refusals(function: FunctionType) -> Iterator[Raised]:
    """Errors whose codes come from the ledger or from a participant."""
    module = function.__globals__
    for code, text in sections(function)[1].get("Refusals", {}).items():
        yield Raised(code, module.get("_STATUS_OF", {}).get(code, 409), text, module.get("_HINT_OF", {}).get(code, ""))


def _shown(node: ast.AST) -> str:
    """Return the text of a string literal, with ``...`` for interpolated values."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=values):
            return "".join(_shown(value) for value in values)
        case _:
            return ANYTHING


def _errors(all_routes: Iterable[Route]) -> dict[str, dict[str, list[Any]]]:
    """All errors, by code. One code may have several statuses and messages."""
    everywhere: list[Any] = [
        as_api_error,
        not_here,
        AtHost.check,
        require_agent,
        *(member for member in vars(access).values() if inspect.isfunction(member)),
    ]
    errors: dict[str, list[Raised]] = {}
    for function in dict.fromkeys(chain(everywhere, *(route.reached for route in all_routes))):
        for error in _errors_of(function):
            errors.setdefault(error.code, []).append(error)
    return {
        code: {
            "statuses": list(dict.fromkeys(error.status for error in variants)),
            "messages": _distinct(error.message for error in variants),
            "hints": _distinct(error.hint for error in variants),
        }
        for code, variants in sorted(errors.items())
    }


def _distinct(texts: Iterable[str]) -> list[str]:
    return [text for text in dict.fromkeys(map(plain, texts)) if text and text != ANYTHING]
