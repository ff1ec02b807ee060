"""JSON responses, API errors, and parsing of request bodies and query strings.

Every error has the shape ``{"error": {"code", "message", "hint"}}``. The code is a stable identifier for programs, the
message is for users, and the hint gives a remedy or is empty.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.http.signed_requests import has_signed_body
from protocol.errors import (
    ConfigError,
    LimitExceeded,
    ObjectCorrupt,
    ObjectMissing,
    Refused,
    SnapshotError,
    StoreError,
    UnknownAgent,
    Unreachable,
    WireError,
)
from protocol.lazy import LazyModule
from protocol.settings import read_bool
from protocol.values import exact_json

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from logging import Logger

    from aiohttp import web
else:
    web = LazyModule("aiohttp.web")

BODY_BYTES_MAX: Final = 64 << 10
"""Request bodies are a few settings; more is refused before it is read."""
BODY_SECONDS_MAX: Final = 10.0
"""A body must be complete after this long."""

_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_HTTP_CODES: Final = {
    400: "bad-request",
    403: "forbidden",
    404: "not-found",
    405: "method-not-allowed",
    413: "too-large",
}


class ApiError(Exception):
    """A request that is answered with an error.

    Attributes:
        status: HTTP status.
        code: Stable, machine-readable identifier.
        message: Human-readable description.
        hint: What to do, or "".
        details: More fields of the error, for programs.
    """

    def __init__(
        self,
        status: int,
        code: str,
        message: str,
        hint: str = "",
        *,
        headers: dict[str, str] | None = None,
        details: dict[str, Any] | None = None,
    ) -> None:
        self.status = status
        self.code = code
        self.message = message
        self.hint = hint
        self.headers = headers or {}
        self.details = details or {}
        super().__init__(f"{status} {code}: {message}")


def json_answer(
    document: object, *, status: int = 200, headers: dict[str, str] | None = None, has_raw: bool = False
) -> web.Response:
    """A JSON document; never cached. `has_raw`: parts of it may be JSON already (`msgspec.Raw`)."""
    return web.Response(
        body=exact_json.dumps(document) if has_raw else _encode(document).encode(),
        status=status,
        content_type="application/json",
        headers={"Cache-Control": "no-store", **(headers or {})},
    )


def error_answer(error: ApiError) -> web.Response:
    """Render an error as a JSON response."""
    document = {"error": {"code": error.code, "message": error.message, "hint": error.hint, **error.details}}
    return json_answer(document, status=error.status, headers=error.headers)


def as_api_error(error: Exception) -> ApiError | None:
    """The API's error for an exception that a handler did not catch; None: it is a bug."""
    match error:
        case ApiError():
            return error
        case web.HTTPException():
            code = _HTTP_CODES.get(error.status, f"http-{error.status}")
            headers = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else {}
            return ApiError(error.status, code, error.text or error.reason, headers=headers)
        case ObjectMissing():
            return ApiError(404, "object-missing", str(error), "`cleancut epoch verify` says what else is missing")
        case ObjectCorrupt():
            return ApiError(422, "object-corrupt", str(error), "`cleancut epoch verify` says what else is damaged")
        case StoreError():
            return ApiError(503, "store-failed", str(error), "free space or fix access; nothing needs a restart")
        case Refused(code="no-leader" | "not-leader" | "queue-full" | "discarded" | "stopped" | "disk-full"):
            return ApiError(503, error.code, str(error), "try again in a second", headers={"Retry-After": "1"})
        case Refused():
            return ApiError(409, error.code, str(error))
        case Unreachable():
            return ApiError(503, "no-quorum", str(error) or "no quorum of coordinators answered", "try again")
        case LimitExceeded():
            return ApiError(429, "limit", str(error))
        case ConfigError():
            return ApiError(400, "bad-value", str(error), details={"setting": error.setting, "problem": error.problem})
        case WireError():
            return ApiError(400, "malformed", str(error))
        case UnknownAgent():
            return ApiError(404, "no-agent", str(error))
        case TimeoutError():
            return ApiError(503, "store-slow", "the store did not answer in time", "try again")
        case SnapshotError():
            return ApiError(409, "refused", str(error))
        case _:
            return None


def errors_middleware(log: Logger) -> Any:  # noqa: ANN401 (aiohttp's middleware type is a private alias)
    """Turn handler exceptions into error responses. Unexpected ones are logged, and their text is not exposed."""

    @web.middleware
    async def answer_errors(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        try:
            return await handler(request)
        except asyncio.CancelledError:
            raise
        except Exception as error:
            if isinstance(error, ConnectionError) and (request.transport is None or request.transport.is_closing()):
                # The client has gone. Do not log it as a bug, or anyone could fill the log with tracebacks.
                return error_answer(ApiError(503, "client-gone", "the client hung up"))
            api_error = as_api_error(error)
            if api_error is None:
                log.exception("request %s %s failed", request.method, request.rel_url.raw_path)
                api_error = ApiError(
                    500, "internal", "internal error while handling this request", "its log has the cause"
                )
            return error_answer(api_error)

    return answer_errors


def as_signed(request: web.Request, body: bytes) -> bytes:
    """Return the body, or raise `ApiError` if it does not match the request's signature."""
    if not has_signed_body(request, body):
        raise ApiError(401, "wrong-token", "the body is not the one that was signed")
    return body


async def read_body(request: web.Request) -> bytes:
    """The request's body, of at most `BODY_BYTES_MAX` (the application's limit).

    Raises:
        ApiError: It does not come in time.
    """
    try:
        async with asyncio.timeout(BODY_SECONDS_MAX):
            return as_signed(request, await request.read())
    except TimeoutError:
        raise ApiError(408, "too-slow", f"the body did not arrive within {BODY_SECONDS_MAX:.0f} s") from None


async def read_object(request: web.Request, known: dict[str, type]) -> dict[str, Any]:
    """The request's body as a JSON object with known keys.

    Args:
        request: Body of at most `BODY_BYTES_MAX`, maybe empty.
        known: Key -> type of its value. Every key may be missing.

    Raises:
        ApiError: Not JSON, not an object, an unknown key, a value of another type, too large, too slow.
    """
    body = await read_body(request)
    return _checked_object(body, known, json.loads) if body else {}


async def read_large_object(request: web.Request, known: dict[str, type], bytes_max: int) -> dict[str, Any]:
    """As `read_object`, for a body that is handed on to an agent: larger than `BODY_BYTES_MAX` maybe, and never empty.

    Args:
        request: Its body has not been read.
        known: As in `read_object`.
        bytes_max: More is refused.

    Raises:
        ApiError: As in `read_object`.
    """
    data = bytearray()
    try:
        async with asyncio.timeout(BODY_SECONDS_MAX):
            async for piece in request.content.iter_chunked(1 << 16):
                data += piece
                if len(data) > bytes_max:
                    raise ApiError(413, "too-large", f"the request body must be at most {bytes_max} bytes")
    except TimeoutError:
        raise ApiError(408, "too-slow", f"the body did not arrive within {BODY_SECONDS_MAX:.0f} s") from None
    return _checked_object(as_signed(request, bytes(data)), known, exact_json.loads)


def _checked_object(body: bytes, known: dict[str, type], loads: Callable[[bytes], Any]) -> dict[str, Any]:
    try:
        document = loads(body)
    except (ValueError, RecursionError) as error:
        raise ApiError(400, "bad-json", f"the body is not JSON: {ascii(str(error))[1:-1][:120]}") from None
    if not isinstance(document, dict):
        raise ApiError(400, "bad-json", "the body must be a JSON object")
    for key, value in document.items():
        if key not in known:
            raise ApiError(400, "unknown-key", f"no such key: {key[:60]!a}", f"known are {', '.join(sorted(known))}")
        kind = known[key]
        if kind is int and isinstance(value, float) and value.is_integer():
            document[key] = int(value)
        elif kind is float and type(value) is int:
            continue  # JSON has one kind of number
        elif not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            raise ApiError(400, "bad-value", f"{key} must be of type {kind.__name__}, not {type(value).__name__}")
    return document


def query_number(request: web.Request, name: str, default: int, most: int) -> int:
    """A whole number from the query string, 0 to `most`."""
    text = request.query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 18:
        raise ApiError(400, "bad-value", f"{name} must be a whole number, not {text[:40]!a}")
    return min(int(text), most)


def query_flag(request: web.Request, name: str) -> bool:
    """A flag from the query string: ``?fresh=1``."""
    text = request.query.get(name)
    return read_bool(name, text) if text else False
