"""Applies the header of `protocol.values.exact_integers`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

from coordinator.runtime.http.access import allowed_roles
from protocol.values.exact_integers import HEADER, exact_integers


@web.middleware
async def integers_middleware(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Only reads can ask for exact integers. A decision may resume a turn, which must not inherit the scope."""
    with exact_integers(wanted=request.headers.get(HEADER) == "1" and "viewer" in allowed_roles(request)):
        return await handler(request)
