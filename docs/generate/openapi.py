"""The OpenAPI document: every route with who may use it, what it takes, what it answers and how it fails.

All of it is read from the code: routes and roles from the application itself, parameters from the sections ``Query:`` and
``Body:`` of the functions that read them, answers from what a handler's section ``Returns:`` names, errors from wherever a
handler's functions raise them or list them as ``Refusals:``.

In ``Returns:``, numbers before the colon are statuses. A name in single backticks is a class or function that makes a
document (`docs.generate.answers`). One in double backticks is a key; after its colon may come a document, or "a list of".
"As ``GET /v1/...``" names the answers of another route. Types that no annotation tells are in `docs.generate.stated`.

In ``Body:``, the text of a key that must be there ends with "Required.", or with "Required without ``a`` or ``b``."

The document is a file of the package, so a coordinator needs neither sources nor time to serve it.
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
from coordinator.runtime.api.through_leader import ThroughLeader
from coordinator.runtime.http import access
from coordinator.runtime.http.errors import ApiError, as_api_error
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.leader_client import LeaderClient
from coordinator.runtime.http.named_tokens import demand_agent
from coordinator.runtime.participants.connections import ParticipantHub
from coordinator.runtime.participants.inputs import Inputs
from coordinator.runtime.participants.requests import ParticipantRequests
from docs.generate.answers import JSON_VALUE, NULL, SCHEMAS, Answers, Schema, any_of, named, saying, untyped
from docs.generate.inference import Scope, parsed
from docs.generate.stated import STATED
from docs.generate.text import plain, sections
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ABOUT: Final = (
    "Every coordinator answers every request. `x-roles` of an operation has the roles whose tokens may use it, and "
    "`x-errors` the codes of its own errors. `_ms` at the end of a name means milliseconds; instants count from 1970."
)
JSON: Final = "application/json"
IN_PATH: Final = {
    "agent": "`kind/name`. The slash may be written `%2F`.",
    "epoch": "A number, `latest` for the newest committed epoch, or the name of a savepoint.",
}
ERROR: Final[Schema] = {
    "title": "error",
    "description": "The one form of all errors.",
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "message", "hint"],
            "properties": {
                "code": {"type": "string", "description": "a word that stays the same, for programs"},
                "message": {"type": "string", "description": "for people"},
                "hint": {"type": "string", "description": "what to do; may be empty"},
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
    "self._way": ThroughLeader,
    "self._way.forward": LeaderClient,
    "router.forward": LeaderClient,
    "hub.ingests": Inputs,
    "hub.asks": ParticipantRequests,
    "self._asks": ParticipantRequests,
}
"""Objects whose methods handlers call -> their class. Those of the API's own classes are found without an entry."""
EVERYWHERE: Final = "coordinator.runtime.http."
"""What functions below this raise can come from every route."""
_QUERY_TYPES: Final[dict[str, Schema]] = {
    "query_flag": {"type": "boolean"},
    "query_number": {"type": "integer", "minimum": 0},
    "get": {"type": "string"},
}
_MENTION: Final = re.compile(
    r"(?P<relation>: a list of |: |each with |With )?`(?P<name>[A-Za-z_.]+)`(?=(?P<after>: whether|:)?)"
)


class Raised(NamedTuple):
    """An error as it stands in the code."""

    code: str
    status: int
    message: str
    hint: str


def text() -> str:
    """The file."""
    return json.dumps(document(), indent=1) + "\n"


@cache
def document() -> dict[str, Any]:
    """Of the coordinators' application."""
    return described(routes(), STATED)


def described(
    handlers: Iterable[tuple[str, str, Any]], stated: dict[str, dict[str, Any]] | None = None
) -> dict[str, Any]:
    """The document for these routes. It asserts that each says what it reads and answers."""
    answers = Answers()
    found = {f"{method} {path}": Route(path, method, handler, answers) for path, method, handler in handlers}
    paths: dict[str, dict[str, Any]] = {}
    for route in found.values():
        paths.setdefault(route.path, {})[route.method.lower()] = route.operation(found)
    unused = {(name, key) for name, keys in (stated or {}).items() for key in keys}

    def state(name: str, part: object) -> None:
        for properties, key in untyped(part):
            for begin, keys in (stated or {}).items():
                if key in keys and f"{name}/".startswith(f"{begin}/"):
                    properties[key] = saying(answers.of_type(keys[key]), properties[key].get("description", ""))
                    unused.discard((begin, key))

    for path, item in paths.items():
        state(path, item)
    schemas = answers.schemas()
    for name, schema in schemas.items():
        state(name, schema)
    assert not unused, f"the code tells these types, or has no such keys: take {sorted(unused)} out of STATED"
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
        "x-errors": _errors(found.values()),
    }


def routes() -> Iterator[tuple[str, str, Any]]:
    """Path, method and handler of all routes, but for the page's files and the participants' own connection."""
    service = MagicMock()
    service.config.tls = service.config.http_tls = None
    service.driver.hub.serve = ParticipantHub.serve
    for route in build_app(service).router.routes():
        assert route.resource is not None
        path = route.resource.canonical
        of_api = path in {"/healthz", "/metrics"} or path.startswith("/v1/")
        if route.method != "HEAD" and of_api and path != "/v1/participant":
            yield path, route.method, route.handler


class Route:
    """One route, as its handler and all functions that it calls tell of it."""

    def __init__(self, path: str, method: str, handler: Any, answers: Answers) -> None:  # noqa: ANN401 - a function or method
        self.path, self.method, self._answers = path, method, answers
        self._handler: FunctionType = getattr(handler, "__func__", handler)
        self.reached: list[FunctionType] = []
        """The handler and all functions that it calls."""
        self._reach(self._handler, type(getattr(handler, "__self__", None)))
        self._text, found = sections(self._handler)
        self._returns = found.get("Returns", {}).get("", "")
        assert self._returns, f"{method} {path}: its handler has no section `Returns:`"

    def _reach(self, function: FunctionType, owner: type) -> None:
        if function not in self.reached:
            self.reached.append(function)
            for called, its_owner in _calls(function, owner):
                self._reach(called, its_owner)

    def operation(self, others: dict[str, Route]) -> dict[str, Any]:
        """Its part of the document."""
        summary, _, more = map(plain, self._text.partition("\n\n"))
        roles = sorted(access.allowed_roles(SimpleNamespace(method=self.method, path=self.path)))  # type: ignore[arg-type]
        errors = [each for function in self.reached for each in _errors_of(function)]
        own = (each for each in self.reached if not each.__module__.startswith(EVERYWHERE))
        says = self._answers.linked(self._returns, self._handler.__globals__)
        responses: dict[str, Any] = {
            status: {
                "description": says,
                "content": {media: {"schema": any_of(*each)} for media, each in forms.items()},
            }
            for status, forms in sorted(self._responses(others).items())
        }
        for status in (*sorted({str(each.status) for each in errors}), "4XX", "5XX"):
            responses.setdefault(status, {"$ref": "#/components/responses/Error"})
        words = re.findall(r"[a-z0-9]+", self.path.removeprefix("/v1"))
        operation = {
            "operationId": "_".join([self.method.lower(), *words]),
            "tags": words[:1],
            "summary": summary,
            "description": more,
            "x-roles": roles,
            "parameters": [*self._in_path(), *self._in_query()],
            "requestBody": self._body(),
            "responses": responses,
            "x-errors": sorted({each.code for function in own for each in _errors_of(function)}),
        }
        return {key: value for key, value in operation.items() if value} | ({} if roles else {"security": []})

    def _in_path(self) -> Iterator[dict[str, Any]]:
        for name in re.findall(r"{(\w+)}", self.path):
            parameter = {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
            yield saying(parameter, IN_PATH.get(name, ""))

    def _in_query(self) -> Iterable[dict[str, Any]]:
        found = {}
        for function in self.reached:
            read, items = dict(_query_of(function)), sections(function)[1].get("Query", {})
            assert read.keys() <= items.keys(), f"{function.__qualname__} reads {set(read)}: say so under `Query:`"
            for name, says in items.items():
                schema = read.get(name, {"type": "string"})
                found[name] = {"name": name, "in": "query", "description": says, "schema": schema}
        return found.values()

    def _body(self) -> dict[str, Any]:
        properties: dict[str, Schema] = {}
        more = ""
        for function in self.reached:
            read, items = _body_of(function), dict(sections(function)[1].get("Body", {}))
            assert read.keys() <= items.keys() or "*" in items, (
                f"{function.__qualname__} reads {set(read)}: say so under `Body:`"
            )
            more = items.pop("*", more)
            for name in items | read:
                properties[name] = saying(self._answers.of_type(read.get(name, Any)), items.get(name, ""))
        schema = saying({"type": "object", "properties": properties, "additionalProperties": False}, more)
        for name, each in properties.items():
            if found := re.search(r"Required( without .*)?\.$", each.get("description", "")):
                if found[1]:
                    assert "anyOf" not in schema, f"{self.path}: only one key may be required without others"
                    schema["anyOf"] = [{"required": [key]} for key in (name, *re.findall(r"`(\w+)`", found[1]))]
                else:
                    schema.setdefault("required", []).append(name)
        required = "required" in schema or "anyOf" in schema
        return {"required": required, "content": {JSON: {"schema": schema}}} if properties else {}

    def _responses(self, others: dict[str, Route]) -> dict[str, dict[str, list[Schema]]]:
        """Status -> media type -> what may come."""
        says, found = self._returns, dict[str, dict[str, list[Schema]]]()
        streams = re.search("server-sent|text/event-stream", f"{self._text} {says}".lower())
        like = re.search(r"[Aa]s (?:by )?`([A-Z]+ /\S+)`", says)
        if like is None or like.start():
            forms: dict[str, list[Schema]] = {}
            if says.startswith("Text"):
                forms["text/plain"] = [{"type": "string"}]
            elif not says.startswith("A stream") and ((schema := self._schema()) or not streams):
                forms[JSON] = [schema or {"type": "object"}]
            if streams:
                found["200"] = {"text/event-stream": [{"type": "string"}]}
            for status in re.findall(r"(?:^|or )(\d{3})\b", says) or ["200"]:
                found[status] = {**forms, **found.get(status, {})}
        for status, forms in (others[like[1]]._responses(others) if like else {}).items():  # noqa: SLF001 - of this class
            for media, schemas in forms.items():
                found[status] = found.get(status, {}) | {media: [*found.get(status, {}).get(media, ()), *schemas]}
        return found

    def _schema(self) -> Schema:
        """What ``Returns:`` names."""
        included: list[Schema] = []
        properties: dict[str, Schema] = {}
        into, key = properties, ""
        says = re.sub(r" \(.*?\)", "", self._returns)
        for each in _MENTION.finditer(says):
            maker, relation = named(each["name"], self._handler.__globals__), each["relation"] or ""
            if relation == "With ":
                continue  # it names a parameter
            if each["after"] and "." not in each["name"]:
                maker = None  # a key, though a function has its name
            of_key = key and says[: each.start()].endswith(f"`{key}`") and relation.startswith(":")
            if maker is None and of_key and "list" in relation:
                into = {}
                properties[key] = {"type": "array", "items": {"type": "object", "properties": into}}
            if maker is None:
                if into is not properties:
                    into[each["name"]] = self._written(each["name"])
                elif (key := each["name"]) not in properties:
                    properties[key] = {"type": "boolean"} if each["after"] == ": whether" else self._written(key)
            elif of_key:
                schema = self._answers.reference(maker)
                schema = {"type": "array", "items": schema} if "list" in relation else schema
                properties[key] = any_of(schema, NULL) if "null" in says[each.end() :] else schema
            elif relation != "each with ":
                included.append(self._answers.reference(maker))
        if len(included) == 1 and not properties:
            return included[0]
        schema = {"type": "object", "allOf": included, "properties": properties}
        return {key: value for key, value in schema.items() if value} if included or properties else {}

    def _written(self, key: str) -> Schema:
        """The schema of a key, as the first function that writes it into a dictionary has it."""
        for function in self.reached:
            found = [
                self._answers.of_value(value, Scope(function), {}, alone=True)
                for node in ast.walk(parsed(function))
                if isinstance(node, ast.Dict)
                for name, value in zip(node.keys, node.values, strict=True)
                if isinstance(name, ast.Constant) and name.value == key
            ]
            if found:
                return any_of(*found)
        return {}


@cache
def _calls(function: FunctionType, owner: type) -> list[tuple[FunctionType, type]]:
    """The functions of the coordinator that it calls, each with the class of its ``self``."""
    found = []
    for node in ast.walk(parsed(function)):
        if not isinstance(node, ast.Call):
            continue
        called, its_owner = None, owner
        if isinstance(node.func, ast.Name):
            called = function.__globals__.get(node.func.id)
            if inspect.isclass(called) and issubclass(called, ApiError):
                called = called.__init__
        elif isinstance(node.func, ast.Attribute):
            place = ast.unparse(node.func.value)
            its_owner = owner if place == "self" else OWNERS.get(place, type(None))
            if re.fullmatch(r"self\._\w+", place) and place not in OWNERS:
                kind = Scope(function).type_of(node.func.value)
                its_owner = kind if kind.__module__.startswith("coordinator.runtime.api.") else its_owner
            called = getattr(its_owner, node.func.attr, None)
        if isinstance(called, FunctionType) and called.__module__.startswith("coordinator.runtime."):
            found.append((called, its_owner))
    return found


def _query_of(function: FunctionType) -> Iterator[tuple[str, Schema]]:
    for node in ast.walk(parsed(function)):
        match node:
            case ast.Call(func=ast.Name(id=how), args=[_, ast.Constant(value=str(name)), *_]) if how in _QUERY_TYPES:
                yield name, _QUERY_TYPES[how]
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if ast.unparse(node.func) == "request.query.get":
                yield name, _QUERY_TYPES["get"]
            case _:
                pass


def _body_of(function: FunctionType) -> dict[str, type]:
    """The keys that it reads, with their types."""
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
    """Errors that a function makes: ``ApiError(404, "no-epoch", f"there is no epoch {number}", "what to do")``."""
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
    """A text of the code; what is put into it is shown as ``...``."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=values):
            return "".join(_shown(each) for each in values)
        case _:
            return ANYTHING


def _errors(found: Iterable[Route]) -> dict[str, dict[str, list[Any]]]:
    """All errors, by code. One code may have several statuses and messages."""
    everywhere: list[Any] = [
        as_api_error,
        not_here,
        AtHost.check,
        demand_agent,
        *(each for each in vars(access).values() if inspect.isfunction(each)),
    ]
    errors: dict[str, list[Raised]] = {}
    for function in dict.fromkeys(chain(everywhere, *(route.reached for route in found))):
        for error in _errors_of(function):
            errors.setdefault(error.code, []).append(error)
    return {
        code: {
            "statuses": list(dict.fromkeys(error.status for error in each)),
            "messages": _distinct(error.message for error in each),
            "hints": _distinct(error.hint for error in each),
        }
        for code, each in sorted(errors.items())
    }


def _distinct(texts: Iterable[str]) -> list[str]:
    return [text for text in dict.fromkeys(map(plain, texts)) if text and text != ANYTHING]
