"""Middleware that logs and audits each operator command (audit kind ``order``) and each refused request.

Messages, answers and step results are user data, and a query string may hold a token, so none of these is recorded.
Invalid or rate-limited input is only logged; access denials are also audited.
"""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web
from msgspec.structs import replace

from coordinator.runtime.http.access import (
    ANSWER,
    INPUT,
    READ_BY_POST,
    ROLE_KEY,
    WRITE,
    allowed_roles,
    caller_of,
    name_of,
)
from coordinator.runtime.http.audit import Audit, now_ms
from coordinator.runtime.http.leader_client import AUDITED, FORWARDED
from coordinator.runtime.http.named_tokens import AUDITED_KEY
from coordinator.runtime.logs import outages, overloads, printable, refusals
from protocol.audit import TEXT_CHARS_MAX, AuditEntry, Kind

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    _Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

log = logging.getLogger("cleancut.access")

WHAT_KEY = web.RequestKey("what", str)
"""Set by a handler that reads the body as a stream, which cannot be read again."""
REFUSAL_KEY = web.RequestKey("refusal", str)
"""Set by a handler that refuses access after its answer has begun."""
BEGUN: Final = "begun; no end is recorded"
_BEGUN_KEY: Final = web.RequestKey("begun", tuple[str, AuditEntry])


class CommandLog:
    """Two middlewares: `around` is the outermost, and `ahead` runs after the access check.

    Args:
        server: The id of this coordinator or participant.
        refused: Records a refusal.
        audit: Records commands. None on a participant, which serves no commands.
    """

    def __init__(self, server: str, refused: Callable[[AuditEntry], None], audit: Audit | None = None) -> None:
        self._server = server
        self._refused = refused
        self._audit = audit

    @web.middleware
    async def around(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Record the outcome of a request. Every coordinator that a command passes through logs it."""
        response = None
        try:
            response = await handler(request)
            return response
        finally:
            if response is None or response.status >= 400 or self._audit is not None or REFUSAL_KEY in request:
                await self._record(request, response)

    @web.middleware
    async def ahead(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Audit a command before it runs, since this process may die before it completes."""
        audit = self._audit
        if audit is not None and request.method not in {"GET", "HEAD"} and allowed_roles(request) in {WRITE, ANSWER}:
            caller = caller_of(request)
            if not audit.is_proof(caller, request.headers.get(AUDITED, "")):
                entry = self._entry(request, "order", _route(request), BEGUN)
                # A client could fill the audit with answers to questions that nobody has asked.
                key = await audit.order(entry) if request[ROLE_KEY] == "operator" else ""
                request[_BEGUN_KEY] = (key, entry)
                request[AUDITED_KEY] = audit.proof(caller, entry.at_ms)
        return await handler(request)

    def _entry(self, request: web.Request, kind: Kind, what: str, outcome: str) -> AuditEntry:
        return AuditEntry(
            kind=kind,
            at_ms=now_ms(),
            name=name_of(request),
            role=request.get(ROLE_KEY, ""),
            source=(request.remote or "local socket")[:80],
            server=self._server,
            what=_text(what),
            outcome=_text(outcome),
        )

    async def _record(self, request: web.Request, response: web.StreamResponse | None) -> None:
        status = 0 if response is None else response.status
        roles = allowed_roles(request)
        denied = status in {401, 403} or (bool(roles) and ROLE_KEY not in request) or REFUSAL_KEY in request
        # A search is a read too, and its body may have personal data.
        is_read = request.method in {"GET", "HEAD"} or request.path in READ_BY_POST
        if is_read and not denied:
            return
        is_command = not denied and bool(roles) and roles != INPUT and request.get(ROLE_KEY) != "participant"
        if not is_command and not denied and (status < 400 or status == 421):  # callers learn of a move by a 421
            return
        with_data = roles == INPUT or request.path.endswith(("/answer", "/settle"))
        what = _route(request)
        if WHAT_KEY in request:
            what = f"{what} {request[WHAT_KEY][:500]}"
        elif is_command and not with_data and status != 413 and request.content.at_eof():
            what = f"{what} {(await request.read())[:500].decode(errors='replace')}".rstrip()
        who = (
            f"{request.get(ROLE_KEY, 'unknown')} {name_of(request)}".rstrip()
            + f" from {request.remote or 'the local socket'}"
        )
        if not denied and FORWARDED in request.headers:
            who += f" through {request.headers[FORWARDED][:64]}"
        outcome = request.get(REFUSAL_KEY) or _outcome(response, in_words=denied or not with_data)
        level = logging.INFO if 0 < status < 400 and not denied else logging.WARNING
        if is_command:
            logger = log
        elif status == 429:
            logger = overloads
        elif status in {503, 504} and not denied:
            logger = outages
            outcome += "; normal during a restart, and clients retry"
        else:
            logger = refusals
        logger.log(level, "%s by %s: %s", what, who, outcome)

        key, begun = request.get(_BEGUN_KEY, ("", None))
        if self._audit is not None and begun is not None and (key or (0 < status < 400 and not _is_repeated(response))):
            await self._audit.order(replace(begun, what=_text(what), outcome=_text(outcome)), key)
        elif (denied and status != 421) or begun is not None:
            self._refused(self._entry(request, "refusal" if ROLE_KEY in request else "stranger", what, outcome))


def _route(request: web.Request) -> str:
    return f"{request.method[:20]} {request.rel_url.raw_path[:200]}"


def _text(text: str) -> str:
    return printable(text)[:TEXT_CHARS_MAX]


def _is_repeated(response: web.StreamResponse | None) -> bool:
    return bool(_document(response).get("duplicate"))


def _document(response: web.StreamResponse | None) -> dict[str, Any]:
    body = response.body if isinstance(response, web.Response) and response.content_type == "application/json" else None
    return json.loads(body) if isinstance(body, bytes) and 0 < len(body) < 1 << 20 else {}


def _outcome(response: web.StreamResponse | None, *, in_words: bool) -> str:
    if response is None:
        return "interrupted; the outcome is unknown"
    document = _document(response)
    if response.status < 400:
        keys = ("epoch", "state", "outcome", "count", "ok")
        return f"done {response.status}" + "".join(f" {key}={document[key]}" for key in keys if key in document)
    error = document.get("error", {})
    message = f": {error.get('message', '')[:300]}" if in_words else ""
    return f"{'refused' if response.status < 500 else 'failed'} {response.status} {error.get('code', '')}{message}"
