"""Routes that submit external input (``POST /v1/agents/{kind}/{name}/messages``) and cancel it.

An input is routed to the participant that hosts the agent, which writes it to its log before responding. An
acknowledged input is therefore durable. A client that gets no response retries with the same ``token`` (its idempotency
key).
"""

from __future__ import annotations

import asyncio
import base64
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.api.hosts import HostList
from coordinator.runtime.api.previews import read_seen, require_unchanged
from coordinator.runtime.api.replies import GRACE_SECONDS, ReplyRequests, wait_wanted
from coordinator.runtime.api.routing import AgentRouter, checked_agent
from coordinator.runtime.api.streams import StreamRequests, document_of, last_id
from coordinator.runtime.http.access import ROLE_KEY, caller_of
from coordinator.runtime.http.errors import (
    BODY_BYTES_MAX,
    BODY_SECONDS_MAX,
    ApiError,
    as_signed,
    json_answer,
    query_flag,
    read_object,
)
from coordinator.runtime.participants.inputs import ANSWER_SECONDS_MAX, TRY_AGAIN
from protocol.calls import CANCEL_TYPE, FOLLOW_TYPE, RESTORE_FILES_TYPE, REWIND_TYPE, UNDO_PREFIX
from protocol.control.messages import Ingest, Ingested
from protocol.errors import LimitExceeded
from protocol.headers import ORDERED_BY, checked_headers, trace_of
from protocol.limits import MESSAGE_BYTES_MAX, MIB
from protocol.system.slow_links import seconds_for
from protocol.values import exact_json

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.tasks.members import Coordinator
    from protocol.ids import AgentId
    from protocol.previews import Consequence

INPUT_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX + 4096
"""The largest message as JSON, with its names. Base64 and escapes make it longer."""
LARGE_BYTES_MAX: Final = 256 * MIB
"""Limit on the total size of large request bodies in progress. Small bodies are not counted."""

DEPLOY_SECONDS_MAX: Final = 10.0
"""An input waits this long for an agent whose participant is being deployed."""

_STATUS_OF: Final = {
    "overloaded": 429,
    "token-conflict": 409,
    "bad-message": 400,
    "too-large": 413,
    "no-agent": 404,
}
_HINT_OF: Final = {
    "overloaded": TRY_AGAIN,
    "token-conflict": "use another token for another input",
    "no-input-log": "give its participant a folder for local files (local=...)",
}
_KEYS: Final[dict[str, type]] = {
    "type": str,
    "version": int,
    "token": str,
    "when_busy": str,
    "call": bool,
    "read": bool,
    "encoded": str,
    "headers": dict,
    "labels": dict,
}


class AgentMessages:
    """Handlers that submit and cancel input."""

    def __init__(
        self, router: AgentRouter, replies: ReplyRequests, streams: StreamRequests, leader: Coordinator | None
    ) -> None:
        self._leader = leader
        """Builds previews. None at a host, which forwards such requests."""
        self._router = router
        self.replies = replies
        self._streams = streams
        self._large: dict[int, int] = {}
        """``id()`` of a request with a large body -> bytes received so far."""

    async def post(self, request: web.Request) -> web.StreamResponse:
        """Send a message to an agent. It is durable once the response arrives. With ``wait`` it is a call.

        With ``Accept: text/event-stream`` and no ``wait`` it is also a call, and the response is
        [its stream](docs/reference/long-turns.md#live-streams-over-http).

        Returns:
            201, or 200 if the token is a duplicate: `AgentMessages._take`. A call is answered as by
            ``GET /v1/inputs/{token}``.
        """
        agent = checked_agent(request.match_info["agent"])
        wait = wait_wanted(request)
        listens = wait is None and request.headers.get("Accept", "").startswith("text/event-stream")
        if listens:
            last_id(request)  # reject an invalid event id before the input is accepted
        try:
            with nullcontext() if wait is None and not listens else self.replies.waiting_slot():
                answer = await self._take(request, agent, wait, listens=listens)
        finally:
            self._large.pop(id(request), None)
        # A read has its answer already, and no position in the log.
        if listens and "position" in (taken := document_of(answer)):
            return await self._streams.serve(request, agent, taken["message"], None)
        return answer

    async def cancel(self, request: web.Request) -> web.Response:
        """Cancel an agent's current turn, or one of its inputs. The request is durable once the response arrives.

        Body:
            token: The input's idempotency key. An input that has not arrived yet is cancelled on arrival.
            dry_run: true: only return the ``preview``.
            seen: The ``preview`` that this [confirms](docs/reference/previews.md).

        Returns:
            `AgentMessages.cancel`.

        Refusals:
            preview-changed: It would now cancel another turn, or compensate other actions.
        """
        agent = checked_agent(request.match_info["agent"])
        document = await read_object(request, {"token": str, "dry_run": bool, "seen": list})
        seen = read_seen(request, document)
        is_previewed = seen is not None or document.get("dry_run", False)
        _require_unicode(document.get("token", ""))
        if document.get("token") == "":
            raise ApiError(400, "bad-value", "token is empty", "omit it to cancel the current turn")
        if not self._router.reaches(agent) or (is_previewed and self._leader is None):
            seconds = DEPLOY_SECONDS_MAX + ANSWER_SECONDS_MAX + GRACE_SECONDS
            return await self._router.forward.pass_on(request, body=document, seconds_max=seconds)
        preview: list[Consequence] = []
        only = cancelled = ""
        if is_previewed and self._leader is not None:
            from coordinator.runtime.tasks.previews import preview_turn

            preview, only = await preview_turn(self._leader, agent, document.get("token", ""))
        if seen is not None:
            require_unchanged(seen, preview)
        # An empty preview has no turn. A token still cancels an input that has yet to arrive.
        if not document.get("dry_run") and (seen is None or preview or "token" in document):
            headers = {ORDERED_BY: caller_of(request)}
            cancellation = dict(document, type=CANCEL_TYPE, body=None, headers=headers, only=only)
            cancelled = (await self.submit(request, agent, cancellation, 0))[1].message
        return json_answer(
            {
                "agent": agent,  # its id
                "cancelled": cancelled != "",  # whether a message was running or waiting
                "message": cancelled or None,  # its id
                "preview": msgspec.to_builtins(preview),  # with dry_run or seen: what the cancellation does
            }
        )

    async def _receive(self, request: web.Request) -> bytes:
        if request.content.is_eof() and request.content.total_bytes <= BODY_BYTES_MAX:
            return as_signed(request, request.content.read_nowait())  # already buffered, so no timeout is needed
        data = bytearray()
        began = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(BODY_SECONDS_MAX) as limit:
                async for piece in request.content.iter_chunked(1 << 16):
                    data += piece
                    if len(data) <= BODY_BYTES_MAX:
                        continue
                    if len(data) > INPUT_BYTES_MAX:
                        raise ApiError(413, "too-large", f"an input must be at most {INPUT_BYTES_MAX} bytes")
                    self._large[id(request)] = len(data)
                    if sum(self._large.values()) > LARGE_BYTES_MAX:
                        raise ApiError(
                            429, "overloaded", "too many large inputs are under way", headers={"Retry-After": "1"}
                        )
                    limit.reschedule(began + BODY_SECONDS_MAX + seconds_for(len(data)))
        except TimeoutError:
            raise ApiError(408, "too-slow", f"timed out reading the request body after {len(data)} bytes") from None
        return as_signed(request, bytes(data))

    async def _take(self, request: web.Request, agent: AgentId, wait: float | None, *, listens: bool) -> web.Response:
        """The participant's acknowledgement of a submitted message.

        Query:
            raw: With ``wait``, 1: return the reply in the participants' wire encoding, as base64.
            once: With ``wait``, 1: the token will not be reused, so the agent may discard the reply early.

        Refusals:
            agent-busy: The agent has other work, and ``when_busy`` is ``refuse``.
            not-a-read: ``read`` is set, but the handler is not read-only.
            overloaded: Too many requests are in flight or queued.
            token-conflict: The token was already used with a different agent or message.
            no-input-log: The participant has no input log in which to record tokens.
            bad-message: The type or version is unknown, or the body does not match it.
            too-large: The message is too large.
            no-agent: No participant hosts the agent. The error has ``starting`` if no participant has joined, or one is
                unavailable.
        """
        raw = query_flag(request, "raw")
        once = query_flag(request, "once")
        document, size = _read_input(await self._receive(request))
        for_chats = {FOLLOW_TYPE, RESTORE_FILES_TYPE, REWIND_TYPE}
        is_privileged = document["type"].startswith(UNDO_PREFIX) and document["type"] not in for_chats
        if is_privileged and request.get(ROLE_KEY) == "client":
            # These messages expose state, and can affect agents outside the access token's scope.
            raise ApiError(
                403, "wrong-role", "role client may not undo, redo or copy", "use the role operator or participant"
            )
        if listens:
            document["call"] = True
        if "traceparent" in request.headers and "traceparent" not in (given := document.get("headers", {})):
            # Copy the trace context into the body, so that it survives forwarding to the leader.
            state = ",".join(request.headers.getall("tracestate", ()))
            document["headers"] = given | trace_of(request.headers["traceparent"], state)
        if not self._router.reaches(agent):
            seconds = max(DEPLOY_SECONDS_MAX + ANSWER_SECONDS_MAX, wait or 0) + GRACE_SECONDS + 2 + seconds_for(size)
            return await self._router.forward.pass_on(
                request, body=document, seconds_max=seconds, lasting=wait is not None
            )
        began = asyncio.get_running_loop().time()
        participant, answer = await self.submit(request, agent, document, size, call=wait is not None)
        if wait is not None or answer.reply:
            return await self.replies.reply(
                agent,
                answer.message,
                began + (wait or 0),
                token=document.get("token", ""),
                raw=raw,
                once=once,
                known=answer.reply,
                ignored=answer.ignored,
            )
        return json_answer(
            {
                "agent": agent,  # its id
                "participant": participant,  # the participant that accepted the message
                "message": answer.message,  # message id
                "position": answer.position,  # position in the participant's input log
                "duplicate": answer.duplicate,  # whether the token was already used
                "dead_letter": answer.dead_letter or None,  # if the input is a dead letter: why, and how to retry it
                "ignored": answer.ignored,  # the first 100 fields of the body that the message type lacks
            },
            status=200 if answer.duplicate else 201,
        )

    async def submit(
        self, request: web.Request, agent: AgentId, document: dict[str, Any], size: int, *, call: bool = False
    ) -> tuple[str, Ingested]:
        """Deliver a message to its agent's host. Returns the host's id and its acknowledgement."""
        encoded = "encoded" in document
        try:
            body = (
                base64.b64decode(document["encoded"], validate=True) if encoded else exact_json.dumps(document["body"])
            )
        except ValueError:
            if not encoded:
                raise
            raise ApiError(400, "bad-value", "the field 'encoded' is not base64") from None

        def make(session: int, number: int) -> Ingest:
            return Ingest(
                session=session,
                request=number,
                agent=agent,
                name=document["type"],
                version=document.get("version", 0),
                body=body,
                token=document.get("token", ""),
                call=call or document.get("call", False),
                when_busy=document.get("when_busy", "wait"),
                encoded=encoded,
                read=document.get("read", False),
                only=document.get("only", ""),
                headers=tuple(document["headers"].items()) if "headers" in document else (),
            )

        participant, answer = await self._router.submit(request, agent, make, size)
        if answer.code:
            status = _STATUS_OF.get(answer.code, 409)
            headers = {"Retry-After": "1"} if status == 429 else {}
            raise ApiError(status, answer.code, answer.sentence, _HINT_OF.get(answer.code, ""), headers=headers)
        return participant, answer


def _require_unicode(text: str) -> None:
    """Reject lone surrogates, which JSON allows but control messages cannot encode."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ApiError(400, "bad-value", "type and token must be valid Unicode") from None


def _parse(data: bytes) -> object:
    """Parse a request, leaving a large message body as raw JSON.

    Decoding a million numbers would block the event loop for longer than the election timeout.
    """
    if len(data) <= MIB:
        return exact_json.loads(data)
    try:
        parts = msgspec.json.decode(data.decode("utf-8-sig"), type=dict[str, msgspec.Raw])
        return {key: raw if key == "body" else msgspec.json.decode(raw) for key, raw in parts.items()}
    except msgspec.MsgspecError as error:
        raise ValueError(error) from None


def _read_input(data: bytes) -> tuple[dict[str, Any], int]:
    """Validate a request body, and return it with its size. It holds a message, so its size limit is higher.

    Body:
        type: Registered name of the message. Required.
        version: Registered version. Default: the newest.
        body: The message's fields. Required without ``encoded``.
        token: Idempotency key. Inputs with the same token are handled once.
        when_busy: If the agent has other work: ``wait`` behind it, ``cancel`` it, or ``refuse`` this input.
        call: The agent keeps its reply, even without ``wait``.
        encoded: Instead of ``body``: the message in the participants' wire encoding, as base64. It needs ``version``.
            The reply to a read then uses the same encoding.
        read: Call a read-only handler. Any other message is refused and has no effect.
        headers: A map of strings that [travels with the message](docs/reference/input.md#headers). If it has no
            ``traceparent``, the request's ``traceparent`` and ``tracestate`` are added.
        labels: A map of strings by which ``GET /v1/tasks`` [finds the task](docs/reference/history.md#labels).
    """
    try:
        document = _parse(data)
    except (ValueError, RecursionError) as error:
        raise ApiError(400, "bad-json", f"the body is not JSON: {ascii(str(error))[1:-1][:120]}") from None
    if not isinstance(document, dict):
        raise ApiError(400, "bad-json", "the body must be a JSON object")
    for key, value in document.items():
        if key == "body":
            continue
        if key not in _KEYS:
            raise ApiError(
                400, "unknown-key", f"no such key: {key[:60]!a}", f"known are {', '.join(sorted(['body', *_KEYS]))}"
            )
        kind = _KEYS[key]
        if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            raise ApiError(400, "bad-value", f"{key} must be of type {kind.__name__}, not {type(value).__name__}")
    if not document.get("type") or ("body" in document) == ("encoded" in document):
        raise ApiError(400, "bad-value", "type and body are needed: the registered name of the message, and its fields")
    _require_unicode(document["type"] + document.get("token", ""))
    if document["type"].startswith("cleancut."):
        raise ApiError(400, "bad-message", "message types that start with 'cleancut.' are reserved")
    if document.get("when_busy", "wait") not in {"wait", "cancel", "refuse"}:
        raise ApiError(400, "bad-value", "when_busy must be wait, cancel or refuse")
    version_min = 1 if "encoded" in document else 0
    if not version_min <= document.get("version", 0) < 1 << 31:
        raise ApiError(400, "bad-value", f"version must be an integer from {version_min} to 2147483647")
    if "headers" in document or "labels" in document:
        try:
            document["headers"] = dict(checked_headers(document.get("headers", {}), document.pop("labels", None)))
        except LimitExceeded as error:
            raise ApiError(400, "bad-headers", str(error)) from None
    return document, len(data)


def add_ingest_routes(app: web.Application, router: AgentRouter, leader: Coordinator | None = None) -> AgentMessages:
    """Register the routes for input, replies and streams. The slash in an agent id may be written ``%2F``."""
    replies = ReplyRequests(router)
    streams = StreamRequests(router, replies)
    messages = AgentMessages(router, replies, streams, leader)
    app.router.add_post("/v1/agents/{agent:.+}/messages", messages.post)
    app.router.add_post("/v1/agents/{agent:.+}/cancel", messages.cancel)
    app.router.add_get("/v1/hosts", HostList(router).hosts)
    app.router.add_get("/v1/inputs/{token:.+}", replies.by_token)
    app.router.add_get("/v1/agents/{agent:.+}/replies/{message:[0-9a-f]+}", replies.by_message)
    app.router.add_get("/v1/streams/{token:.+}", streams.by_token, allow_head=False)
    app.router.add_get("/v1/agents/{agent:.+}/streams/{message:[0-9a-f]+}", streams.by_message, allow_head=False)
    return messages
