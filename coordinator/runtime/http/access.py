"""Authenticates and authorizes API requests: bearer tokens with roles, and checks of the Host and Origin headers.

Each role has rights of its own. A participant's token opens the control connection and sends messages to agents, and
does nothing else. A viewer reads. An operator reads and writes. A participant's token may be bound to one id; the
role's own token registers any free id. A client calls agents and answers their questions, and `named_tokens` keeps it
to the agents of its token. The role metrics reads ``/metrics``. Tokens are taken from the ``Authorization`` header
alone. A request with a token in its URL is refused, because URLs end up in logs and histories. Another coordinator
proves a token instead of sending it (`signed_requests`).

A web page in somebody's browser must not reach a coordinator on loopback. So a ``Host`` with a name that this
coordinator does not have is refused, which prevents DNS rebinding. Addresses are accepted, because rebinding needs a
name. So is a request without ``Host``, such as HAProxy's health check, because a browser always sends one. An
``Origin`` must be the host that was asked.
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.http.named_tokens import GRANT_KEY, PASSED_TOKEN_KEY, NamedTokens, require_agent
from coordinator.runtime.http.signed_requests import bearer_token, proved_token
from protocol.tokens import PREFIX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from protocol.keys import ClusterKeys

READ: Final = frozenset({"viewer", "operator"})
WRITE: Final = frozenset({"operator"})
PARTICIPATE: Final = frozenset({"participant"})
INPUT: Final = frozenset({"participant", "operator", "client"})
ANSWER: Final = frozenset({"operator", "client"})
NO_AUTH: Final[frozenset[str]] = frozenset()
"""For answers that tell nothing about the cluster: readiness, and the page's own files."""

ROLE_KEY: Final = web.RequestKey("role", str)
PARTICIPANT_KEY: Final = web.RequestKey("participant", str)
"""The participant to which the token is bound; "": any."""
READ_BY_POST: Final = frozenset({"/v1/agents/find", "/v1/agents/shares"})
"""Searches and totals."""
_REPLY_PATH: Final = re.compile(
    r"/v1/(hosts|tasks)|/v1/(inputs|streams|task-status)/.+|/v1/agents/.+/(replies|streams)/([0-9a-f]+|\{message\})"
)
"""Routes that a caller needs: hosts, streams, replies and tasks. The docs generator passes ``{message}`` literally."""
_ANSWER_PATH: Final = re.compile(r"/v1/questions/[^/]+/answer")
_TOKEN_PARAMETERS: Final = frozenset({"token", "access_token", "authorization", "auth"})


class AccessCounts:
    """Refused requests by cause, for `/metrics`."""

    def __init__(self) -> None:
        self.refused: dict[str, int] = {
            "foreign-host": 0,
            "foreign-origin": 0,
            "token-in-url": 0,
            "no-token": 0,
            "wrong-token": 0,
            "wrong-role": 0,
        }


def allowed_roles(request: web.Request) -> frozenset[str]:
    """Who may use the requested endpoint."""
    path = request.path
    if path == "/healthz" or path == "/" or path.startswith("/web/"):
        return NO_AUTH
    if path == "/v1/participant":
        return PARTICIPATE
    if request.method == "POST" and path.startswith("/v1/agents/") and path.endswith(("/messages", "/cancel")):
        return INPUT
    if request.method == "POST" and path.startswith("/v1/tasks/"):
        return INPUT
    if request.method == "GET" and _REPLY_PATH.fullmatch(path):
        return READ | INPUT
    if request.method == "POST" and _ANSWER_PATH.fullmatch(path):
        return ANSWER
    if request.method in {"GET", "HEAD"} and path in {"/v1/questions", "/metrics"}:
        return READ | {"metrics" if path == "/metrics" else "client"}
    # Verifications, checks and searches are asked for with POST because they are work, but they change no state.
    is_check = path.startswith("/v1/epochs/") and path.endswith(("/verify", "/check"))
    if request.method in {"GET", "HEAD"} or is_check or path in READ_BY_POST:
        return READ
    return WRITE


def access_middleware(
    keys: ClusterKeys,
    hosts: Iterable[str],
    counts: AccessCounts,
    *,
    named: NamedTokens | None = None,
    at_host: Callable[[web.Request], None] | None = None,
) -> Any:  # noqa: ANN401 (aiohttp's middleware type is a private alias)
    """Build the middleware that authenticates and authorizes a request before any handler runs.

    Args:
        keys: Verify tokens.
        hosts: Names under which the API may be addressed, besides ``localhost`` and IP addresses.
        counts: Counts refusals.
        named: Checks named tokens; None if they are not supported.
        at_host: An additional first check, when a participant serves the request.
    """
    names = frozenset({"localhost", *(host.lower() for host in hosts)})

    def refuse(status: int, code: str, message: str, hint: str = "", **headers: str) -> ApiError:
        counts.refused[code] += 1
        # A participant reads only the head of a refused upgrade, and must tell our refusal from a proxy's.
        headers["Cleancut_Refusal"] = f"{code}: {message}" + (f"; {hint}" if hint else "")
        return ApiError(status, code, message, hint, headers={k.replace("_", "-"): v for k, v in headers.items()})

    @web.middleware
    async def check_access(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        host = request.headers.get("Host", "")
        if at_host is not None:
            at_host(request)
        if "Host" in request.headers and not _is_ours(host, names):
            if at_host is not None:
                raise refuse(403, "foreign-host", f"this participant is not {host[:80]!a}", "set advertise=...")
            raise refuse(
                403, "foreign-host", f"this coordinator is not {host[:80]!a}", "add the name to `hosts` in its settings"
            )
        origin = request.headers.get("Origin")
        if origin is not None and origin.lower() not in {f"http://{host}".lower(), f"https://{host}".lower()}:
            raise refuse(403, "foreign-origin", f"cross-origin requests from {origin[:80]!a} are not allowed")
        if not _TOKEN_PARAMETERS.isdisjoint(request.query):
            raise refuse(
                400, "token-in-url", "a token in a URL ends up in logs", "send it as `Authorization: Bearer TOKEN`"
            )
        roles = allowed_roles(request)
        if not roles:
            return await handler(request)
        _check_token(request, keys, named, roles, refuse)
        if named is None or (grant := request.get(GRANT_KEY)) is None:
            return await handler(request)
        try:
            await named.require_valid(grant)
        except ApiError as error:
            counts.refused["wrong-token"] += error.status == 401
            raise
        # Routes that find their agent by an idempotency key or question id check the scope themselves.
        for agent in filter(None, (request.match_info.get("agent"), request.query.get("agent"))):
            require_agent(request, agent)
        if grant.role == "metrics" and at_host is None:
            request[PASSED_TOKEN_KEY] = keys.token("viewer")  # metrics are made of the leader's status
        if request.path.startswith("/v1/keys"):
            return await handler(request)  # it may revoke its own token, and its answer has the next one
        return await named.watched(request, grant, handler)

    return check_access


def _check_token(
    request: web.Request,
    keys: ClusterKeys,
    named: NamedTokens | None,
    roles: frozenset[str],
    refuse: Callable[..., ApiError],
) -> None:
    token = bearer_token(request) or proved_token(request, keys)
    if token is None:
        raise refuse(
            401,
            "no-token",
            "this request needs a token",
            "send it as `Authorization: Bearer TOKEN`; `cleancut` derives it from --secret-file",
            WWW_Authenticate="Bearer",
        )
    grant = named.grant_of(token) if named is not None and token.startswith(PREFIX) else None
    role = keys.role_of(token) if grant is None else grant.role
    if role is None:
        raise refuse(
            401,
            "wrong-token",
            "the token is not valid for this cluster",
            "use the cluster's current secret file; a token from before a change of the secret must be issued again",
            WWW_Authenticate="Bearer",
        )
    request[ROLE_KEY] = role
    if grant is not None:
        request[GRANT_KEY] = grant
    if role not in roles:
        raise refuse(403, "wrong-role", f"role {role} may not do this", f"required role: {' or '.join(sorted(roles))}")
    if role == "participant":
        request[PARTICIPANT_KEY] = keys.participant_of(token) if grant is None else grant.name


def name_of(request: web.Request) -> str:
    """The name of the request's token; "": it has none."""
    return request[GRANT_KEY].name if GRANT_KEY in request else request.get(PARTICIPANT_KEY, "")


def caller_of(request: web.Request) -> str:
    """The name of the request's token, or else its role."""
    return name_of(request) or request.get(ROLE_KEY, "")


@lru_cache(64)
def _is_ours(host: str, names: frozenset[str]) -> bool:
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host
    name = name.removeprefix("[").removesuffix("]").lower()
    if name in names:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
