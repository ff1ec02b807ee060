"""`docs/reference/http-api.md`: every route with who may use it, what it takes, what it answers and how it fails.

All of it is read from the code: routes and roles from the application itself, parameters from the sections ``Query:`` and
``Body:`` of the functions that read them, answers from what a handler's section ``Returns:`` names, errors from wherever a
handler's functions raise them or list them as ``Refusals:``.
"""

from __future__ import annotations

import ast
import inspect
import re
from functools import cache
from itertools import chain
from textwrap import dedent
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
from docs.generate.answers import Answers
from docs.generate.text import MADE, anchor, plain, sections, table

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

HEAD: Final = """# HTTP API

Every coordinator answers every request. One that does not lead passes on what only the leader can do. The header `Cleancut-Leader` of an answer
is 1 if the coordinator that gave it leads.

An agent's host answers the routes for its input, replies and streams by itself, and sooner: see [Straight to the host](clients.md#straight-to-the-host).
Its answers have the header `Cleancut-Host`.

- **Token:** `Authorization: Bearer TOKEN`. `cleancut keys token ROLE` prints one. [Tokens](security.md#tokens) says what each role may do.
- **Bodies and answers** are JSON. `_ms` at the end of a name means milliseconds; instants count from 1970. An unknown key in a body is an error.
- **`{agent}`** is `kind/name`.
- **`{epoch}`** is a number, `latest` for the newest committed epoch, or the name of a savepoint. To restore also `start`: before the first epoch.
- **Errors** have one form: `{"error": {"code": ..., "message": ..., "hint": ...}}`. Programs test the code.

<!-- test: shop -->

```console
$ export CLEANCUT_DIR=./shop
$ curl -sS http://127.0.0.1:7400/v1/policy -H "Authorization: Bearer $(cleancut keys token viewer)"
{"kind":...}
```

"""
ERRORS: Final = """
## Errors

`...` stands for names and numbers. What is listed at no route can come from every one.

"""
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
    "way.forward": LeaderClient,
    "hub.ingests": Inputs,
    "hub.asks": ParticipantRequests,
    "self._asks": ParticipantRequests,
}
"""Objects whose methods handlers call -> their class."""
EVERYWHERE: Final = "coordinator.runtime.http."
"""What functions below this raise can come from every route."""
READS: Final = {
    "Query": re.compile(r'(?:query_(?:flag|number)\(request, |request\.query\.get\()"(\w+)"'),
    "Body": re.compile(r'(?<=[{ ])"(\w+)": (?:str|int|bool|dict|object)\b'),
}
"""Section -> how a function reads a parameter that has to stand in it."""


class Raised(NamedTuple):
    """An error as it stands in the code."""

    code: str
    status: int
    message: str
    hint: str


def page() -> str:
    """The page."""
    routes = [Route(path, method, handler) for path, method, handler in _routes()]
    index = table(
        ("route", "role", "what it does"),
        ((f"[`{each.title}`](#{anchor(each.title)})", each.roles, each.summary) for each in routes),
    )
    answers = Answers()
    parts = [each.text(answers) for each in routes]
    whole = [MADE, HEAD, index, "\n## Routes\n", *parts, "\n## Answers\n", answers.text(), ERRORS, _errors(routes)]
    return "".join(whole).replace("](docs/reference/", "](").replace("](docs/", "](../")


class Route:
    """One route, as its handler and all functions that it calls tell of it."""

    def __init__(self, path: str, method: str, handler: Any) -> None:  # noqa: ANN401 - a bound method
        self.title = f"{method} {path}"
        self._handler: FunctionType = handler.__func__
        self.reached = list(dict.fromkeys(_reached(self._handler, type(handler.__self__))))
        """The handler and all functions that it calls."""
        roles = access.allowed_roles(SimpleNamespace(method=method, path=path))  # type: ignore[arg-type]
        self.roles = ", ".join(sorted(roles)) or "anybody"
        text, self._sections = sections(self._handler)
        self.summary, _, self._more = map(plain, text.partition("\n\n"))

    def text(self, answers: Answers) -> str:
        """Its section of the page."""
        parts = [f"\n### {self.title}\n\n{' '.join([self.summary, self._more]).strip()} *Role: {self.roles}.*\n\n"]
        for title in ("Query", "Body"):
            rows = table((title.lower(), "what it is"), self._parameters(title))
            parts += [rows, "\n"] if rows else []
        returns = self._sections.get("Returns", {}).get("", "")
        assert returns, f"{self.title}: its handler has no section `Returns:`"
        parts.append(f"Answer: {answers.linked(returns, self._handler.__globals__)}\n")
        if codes := sorted(set(self._codes())):
            parts.append(f"\nErrors: {', '.join(f'`{code}`' for code in codes)}.\n")
        return "".join(parts)

    def _codes(self) -> Iterator[str]:
        """Of its errors, without those that every route can have."""
        for function in self.reached:
            if not function.__module__.startswith(EVERYWHERE):
                yield from (each.code for each in (*_raised(function), *_refusals(function)))

    def _parameters(self, title: str) -> Iterator[tuple[str, str]]:
        for function in self.reached:
            items = sections(function)[1].get(title, {})
            read = set(READS[title].findall(inspect.getsource(function)))
            assert read <= items.keys(), (
                f"{function.__qualname__} reads {read}, its section `{title}:` has {set(items)}"
            )
            yield from ((f"`{name}`", text) for name, text in items.items())


def _routes() -> Iterator[tuple[str, str, Any]]:
    """Path, method and handler of all routes, but for the page at ``/`` and the participants' own connection."""
    service = MagicMock()
    service.config.tls = service.config.http_tls = None
    service.driver.hub.serve = ParticipantHub.serve
    for route in build_app(service).router.routes():
        assert route.resource is not None
        path = route.resource.canonical
        if route.method != "HEAD" and path not in {"/", "/v1/participant"} and not path.startswith("/web/"):
            yield path, route.method, route.handler


def _reached(function: FunctionType, owner: type) -> Iterator[FunctionType]:
    yield function
    for node in ast.walk(_parsed(function)):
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
            called = getattr(its_owner, node.func.attr, None)
        if isinstance(called, FunctionType) and called.__module__.startswith("coordinator.runtime."):
            yield from _reached(called, its_owner)


@cache
def _parsed(function: FunctionType) -> ast.AST:
    return ast.parse(dedent(inspect.getsource(function)))


def _raised(function: FunctionType) -> Iterator[Raised]:
    """Errors that a function makes: ``ApiError(404, "no-epoch", f"there is no epoch {number}", "what to do")``."""
    for node in ast.walk(_parsed(function)):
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


def _errors(routes: list[Route]) -> str:
    """All errors, by code. One code may have several statuses and messages."""
    everywhere: list[Any] = [
        as_api_error,
        not_here,
        AtHost.check,
        demand_agent,
        *(each for each in vars(access).values() if inspect.isfunction(each)),
    ]
    found: dict[str, list[Raised]] = {}
    functions: Iterable[FunctionType] = chain(everywhere, *(route.reached for route in routes))
    for function in dict.fromkeys(functions):
        for error in (*_raised(function), *_refusals(function)):
            found.setdefault(error.code, []).append(error)
    rows = (
        (f"`{code}`", *(_together(errors, part) for part in ("status", "message", "hint")))
        for code, errors in sorted(found.items())
    )
    return table(("code", "status", "message", "what to do"), rows)


def _together(errors: list[Raised], part: str) -> str:
    texts = dict.fromkeys(plain(str(getattr(error, part))) for error in errors)
    return " / ".join(text for text in texts if text and text != ANYTHING)
