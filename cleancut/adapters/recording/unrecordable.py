"""Reports model requests from clients that cannot be recorded: those on `http.client`, WebSockets or gRPC.

Each check runs before the request is sent, so a strict turn fails before it has paid.
"""

# ruff: noqa: ANN401 - the libraries are optional

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPConnection
from importlib import import_module
from typing import Any, Final
from urllib.parse import urlsplit

from cleancut.adapters.keys import without_keys
from cleancut.adapters.recording.requests import is_model_message, is_model_rpc, looks_like_model_request
from cleancut.adapters.unrecorded import check_thread, report_unrecorded, works_for_a_turn
from participant.agents.steps.rules import IN_STEP, INNER
from participant.state.fields import TURN_CONTEXT

_REMEDY: Final = "Make the request in a model_step"


def in_step() -> bool:
    """Whether the running code is recorded as a whole, so that its requests need no records of their own."""
    # A step that buffers its sends, such as a graph node, is treated as part of the handler.
    return bool(IN_STEP.get()) and getattr(INNER.get(), "held", None) is None


def report_post(url: str, body: bytes, remedy: str) -> None:
    """Report an unrecorded POST if a turn has caused it and it looks like a model request."""
    address = urlsplit(url)
    if works_for_a_turn() and looks_like_model_request(address.path, body):
        _report(f"a request to {address.hostname}{without_keys(address.path, set())}", remedy)


def watch_unrecordable_clients() -> None:
    """Add the checks to each of these libraries that is installed. Call this once."""
    _watch_http_client()
    _watch_aiohttp_websockets()
    for watch in (_watch_websockets, _watch_grpc):
        with suppress(ImportError):
            watch()


def _report(request: str, remedy: str) -> None:
    check_thread("a model")
    # A tool's result is recorded, or its author has allowed it to be repeated.
    report_unrecorded(
        f"{request} looks like one to a model, and is not recorded, so a turn that runs again pays for it again. "
        f"{remedy}",
        include_tools=False,
    )


def _watch_http_client() -> None:
    """Covers requests, botocore, urllib3 and urllib."""
    send = HTTPConnection.send

    @functools.wraps(send)
    def watched(connection: Any, data: Any) -> None:
        if isinstance(data, bytes) and TURN_CONTEXT.get() is not None and not in_step():
            # The body is sent with the headers, or in the next call.
            path = vars(connection).pop("cleancut_path", None)
            body = data
            if data.startswith(b"POST /"):
                path = connection.cleancut_path = data.split(b" ", 2)[1].decode("latin-1")
                body = data.partition(b"\r\n\r\n")[2]
            if path is not None:
                host = f"[{connection.host}]" if ":" in connection.host else connection.host
                remedy = "Its client is on requests, botocore or urllib: make the request in a model_step"
                report_post(f"//{host}{path}", body, remedy)
        send(connection, data)

    HTTPConnection.send = watched  # type: ignore[assignment]


def _check_message(message: object) -> None:
    """Check each message and not the handshake, since a connection can serve many turns."""
    if not works_for_a_turn() or in_step():
        return
    if isinstance(message, str):
        message = message.encode(errors="replace")
    if isinstance(message, bytes) and is_model_message(message):
        _report("a request over a WebSocket", _REMEDY)


def _watch_aiohttp_websockets() -> None:
    connection_class = import_module("aiohttp").ClientWebSocketResponse
    send = connection_class.send_str

    @functools.wraps(send)
    async def watched(connection: Any, data: Any, *arguments: Any, **options: Any) -> Any:
        _check_message(data)
        return await send(connection, data, *arguments, **options)

    connection_class.send_str = watched


def _watch_websockets() -> None:
    blocking_class = import_module("websockets.sync.client").ClientConnection
    async_class = import_module("websockets.asyncio.client").ClientConnection
    send = blocking_class.send
    send_async = async_class.send

    @functools.wraps(send)
    def blocking(connection: Any, message: Any, *arguments: Any, **options: Any) -> Any:
        _check_message(message)
        return send(connection, message, *arguments, **options)

    @functools.wraps(send_async)
    async def awaiting(connection: Any, message: Any, *arguments: Any, **options: Any) -> Any:
        _check_message(message)
        return await send_async(connection, message, *arguments, **options)

    blocking_class.send = blocking
    async_class.send = awaiting


def _watch_grpc() -> None:
    # An interceptor covers only the channel that is built with it, and a program may have built its clients already.
    for module in ("grpc._channel", "grpc.aio._channel"):
        for class_name, rpc_class in vars(import_module(module)).items():
            if not class_name.endswith("MultiCallable"):
                continue
            for name in vars(rpc_class).keys() & {"__call__", "with_call", "future"}:
                setattr(rpc_class, name, _with_rpc_check(getattr(rpc_class, name)))


def _with_rpc_check(invoke: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(invoke)
    def watched(rpc: Any, *arguments: Any, **options: Any) -> Any:
        if works_for_a_turn() and not in_step():
            method = getattr(rpc, "_method", None)
            if isinstance(method, bytes) and is_model_rpc(method.decode()):
                _report(f"the gRPC request {method.decode()}", _REMEDY)
        return invoke(rpc, *arguments, **options)

    return watched
