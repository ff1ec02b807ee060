"""`StandInModel`: a scripted language model on loopback."""

from __future__ import annotations

import json
import re
import secrets
import select
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from itertools import groupby
from socketserver import ThreadingTCPServer
from typing import Any, Final, Literal, Self

from participant.testing.model_formats import FORMATS, Answer, is_delta, messages_of, tools_of

_POLL_SECONDS: Final = 0.02


@dataclass(eq=False)
class ModelCall:
    """One request that a `StandInModel` has got, in whichever format."""

    messages: list[tuple[str, str]]
    """Role and text of each. The roles are ``system``, ``user``, ``assistant`` and ``tool``."""
    tools: dict[str, dict[str, Any]]
    """The tools on offer, each with the JSON schema of its arguments."""
    body: dict[str, Any] = field(repr=False)
    """The request as it came."""
    state: Literal["running", "held", "answered", "failed", "cut"] = "running"
    """``failed``: an error status was sent. ``cut``: the connection closed before the response was complete."""

    @property
    def said(self) -> str:
        """The user's last message."""
        return next((text for role, text in reversed(self.messages) if role == "user"), "")

    @property
    def results(self) -> list[str]:
        """What tools have returned since the user's last message."""
        return [text for role, text in self._since() if role == "tool"]

    @property
    def round(self) -> int:
        """How often the model has answered since the user's last message."""
        return sum(role == "assistant" for role, _ in groupby(role for role, _ in self._since()))

    def _since(self) -> list[tuple[str, str]]:
        last = max((index for index, (role, _) in enumerate(self.messages) if role == "user"), default=-1)
        return self.messages[last + 1 :]


class StandInModel:
    """A scripted fake model on loopback. Serves Chat Completions, Responses and Messages, with optional streaming.

    It serves from threads of its own while its ``with`` block runs, so it fits async code and other processes, too.
    A client finds it by `url` or `environment`. This script calls a tool, and then tells its result::

        def script(call):
            return f"It is {call.results[0]}." if call.results else [("weather", {"city": "Oslo"})]

    Args:
        script: Gives the answer to a call. A `str` is text. A list has tool calls, each as a name and its arguments,
            and may have text, too. An `int` is the status of an error, such as 429. If it raises `ConnectionError`, the
            connection breaks. Any other error is answered with 400. Default: it repeats what the user has said.
        hold: Selects calls to pause midway (in a stream, after the first word). They continue at `release`, and are cut
            if their client disconnects.
        pause: Seconds after each word of a stream.
        port: On 127.0.0.1; 0: a free one.
    """

    def __init__(
        self,
        script: Callable[[ModelCall], str | int | Sequence[str | tuple[str, dict[str, Any]]]] | None = None,
        *,
        hold: Callable[[ModelCall], bool] | None = None,
        pause: float = 0,
        port: int = 0,
    ) -> None:
        self.script = script or (lambda call: f"You said: {call.said}")
        self.hold = hold
        self.pause = pause
        self._port = port
        self.calls: list[ModelCall] = []
        """All requests so far, oldest first."""
        self._ended = threading.Event()

    def __enter__(self) -> Self:
        self._ended.clear()
        self._server = _Server(("127.0.0.1", self._port), _Handler)
        self._server.model = self
        self._server.ended = self._ended
        self._port = self._server.server_address[1]
        threading.Thread(target=self._server.serve_forever, args=(_POLL_SECONDS,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._server.shutdown()
        self._server.server_close()

    @property
    def url(self) -> str:
        """Its address. OpenAI's clients want ``/v1`` after it."""
        return f"http://127.0.0.1:{self._port}"

    @property
    def environment(self) -> dict[str, str]:
        """Variables that lead the clients of OpenAI and Anthropic here, with a dummy key."""
        keys = dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY"), "stand-in")
        return {"OPENAI_BASE_URL": f"{self.url}/v1", "ANTHROPIC_BASE_URL": self.url, **keys}

    @property
    def held(self) -> list[ModelCall]:
        """The calls that are being held."""
        return [call for call in self.calls if call.state == "held"]

    def release(self, *, broken: bool = False) -> None:
        """Resume the held calls. With `broken`, break their connections instead."""
        for call in self.held:
            call.state = "cut" if broken else "running"


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 1024
    model: StandInModel
    ended: threading.Event


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server  # type: ignore[mutable-override]

    def log_message(self, *_: object) -> None:
        """`StandInModel.calls` is the log."""

    def handle(self) -> None:
        with suppress(OSError):  # the client has gone
            super().handle()

    def do_POST(self) -> None:
        data = self.rfile.read(int(self.headers.get("content-length", 0)))
        api = self.path.partition("?")[0].rpartition("/")[2]
        if api not in FORMATS:
            return self._error(404, "it has only /v1/chat/completions, /v1/responses and /v1/messages")
        try:
            body = json.loads(data)
            call = ModelCall(list(messages_of(body)), tools_of(body), body)
        except (ValueError, TypeError, AttributeError, KeyError) as error:
            return self._error(400, f"it cannot read the request: {error!r}")
        self.server.model.calls.append(call)
        try:
            return self._answer(call, api)
        finally:
            if call.state in {"running", "held"}:
                call.state = "cut"

    def _answer(self, call: ModelCall, api: str) -> None:
        model = self.server.model
        why = "the script requested this error"
        try:
            reply = model.script(call)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001 - the user's script
            reply = 400
            why = f"its script has raised {error!r}"
        if isinstance(reply, int):
            call.state = "failed"
            return self._error(reply, why)
        parts = [reply] if isinstance(reply, str) else reply
        words = re.findall(r"\s*\S+\s*", "".join(part for part in parts if isinstance(part, str)))
        calls = [(f"call_{secrets.token_hex(8)}", *part) for part in parts if not isinstance(part, str)]
        answer = Answer(secrets.token_hex(8), call.body.get("model", ""), words or ([] if calls else [""]), calls)
        whole, events = FORMATS[api](answer)
        if not call.body.get("stream"):
            self._half_way(call)
            call.state = "answered"
            return self._send_json(200, whole)
        self._head(200, "text/event-stream", "transfer-encoding", "chunked")
        first = next(filter(is_delta, events))
        for event in events:
            if event is events[-1]:
                call.state = "answered"  # before the client can know
            kind = f"event: {event['type']}\n" if isinstance(event, dict) and "type" in event else ""
            data = f"{kind}data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
            self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))
            if event is first:
                self._half_way(call)
            if is_delta(event) and self.server.ended.wait(model.pause):
                raise ConnectionError
        self.wfile.write(b"0\r\n\r\n")
        return None

    def _half_way(self, call: ModelCall) -> None:
        if (hold := self.server.model.hold) is not None and hold(call):
            call.state = "held"
        gone = select.poll()
        gone.register(self.connection, select.POLLIN)
        while call.state == "held":
            if gone.poll(_POLL_SECONDS * 1000) or self.server.ended.is_set():
                raise ConnectionError
        if call.state == "cut":
            raise ConnectionError

    def _error(self, status: int, why: str) -> None:
        error = {"type": "stand_in_error", "message": f"the stand-in model answers {status}: {why}"}
        self._send_json(status, {"type": "error", "error": error})

    def _send_json(self, status: int, document: object) -> None:
        data = json.dumps(document).encode()
        self._head(status, "application/json", "content-length", str(len(data)))
        self.wfile.write(data)

    def _head(self, status: int, kind: str, *length: str) -> None:
        self.send_response(status)
        # Clients try again at once, and keep no connection that a test would have to close.
        for header in (("content-type", kind), length, ("retry-after-ms", "1"), ("connection", "close")):
            self.send_header(*header)
        self.end_headers()
