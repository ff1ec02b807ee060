"""One log line for each order and each refusal: who, what, and how it ended.

Messages, answers and results are users' data, and a query may hold a token. None of them is logged.
"""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING

from aiohttp import web

from coordinator.runtime.http.access import INPUT, PARTICIPANT_KEY, ROLE_KEY, allowed_roles
from coordinator.runtime.http.leader_client import FORWARDED
from coordinator.runtime.logs import overloads, refusals

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

log = logging.getLogger("cleancut.access")

WHAT_KEY = web.RequestKey("what", str)
"""Set by a handler that reads the body as a stream, which cannot be read again."""


@web.middleware
async def log_orders(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Log when the answer is known. Each coordinator through which an order passes does so."""
    response = None
    try:
        response = await handler(request)
        return response
    finally:
        await _log(request, response)


async def _log(request: web.Request, response: web.StreamResponse | None) -> None:
    status, roles = 0 if response is None else response.status, allowed_roles(request)
    denied = status == 403 or (bool(roles) and ROLE_KEY not in request)
    if not denied and request.method in {"GET", "HEAD"}:
        return
    is_order = not denied and bool(roles) and roles != INPUT and request.get(ROLE_KEY) != "participant"
    if not is_order and (status < 400 or status == 421):  # after each move, callers learn of it by a 421
        return
    with_data = roles == INPUT or request.path.endswith(("/answer", "/settle"))
    what = f"{request.method} {request.rel_url.raw_path[:200]}"
    if WHAT_KEY in request:
        what = f"{what} {request[WHAT_KEY][:500]}"
    elif is_order and not with_data and status != 413 and request.content.at_eof():
        what = f"{what} {(await request.read())[:500].decode(errors='replace')}".rstrip()
    who = f"{request.get(ROLE_KEY, 'unknown')} {request.get(PARTICIPANT_KEY, '')}".rstrip() + f" from {request.remote}"
    if not denied and FORWARDED in request.headers:
        who += f" through {request.headers[FORWARDED][:64]}"
    outcome = _outcome(response, in_words=denied or not with_data)
    level = logging.INFO if 0 < status < 400 else logging.WARNING
    logger = log if is_order else overloads if status == 429 else refusals
    logger.log(level, "%s by %s: %s", what, who, outcome)


def _outcome(response: web.StreamResponse | None, *, in_words: bool) -> str:
    if response is None:
        return "broken off, the outcome is not known"
    body = response.body if isinstance(response, web.Response) else None
    small = isinstance(body, bytes) and response.content_type == "application/json" and 0 < len(body) < 1 << 20
    document = json.loads(body) if small and isinstance(body, bytes) else {}
    if response.status < 400:
        keys = ("epoch", "state", "outcome", "count", "ok")
        return f"done {response.status}" + "".join(f" {key}={document[key]}" for key in keys if key in document)
    error = document.get("error", {})
    words = f": {error.get('message', '')[:300]}" if in_words else ""
    return f"{'refused' if response.status < 500 else 'failed'} {response.status} {error.get('code', '')}{words}"
