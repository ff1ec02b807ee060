"""Outside input over the API: ``POST /v1/agents/{kind}/{name}/messages``, and orders to cancel it.

The input goes to the participant that hosts the agent (`way`). The participant writes it into its log and then answers. So an
input that is acknowledged here is durable there. A client that gets no answer sends the same again, with the same token.
"""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.api.hosts import HostList
from coordinator.runtime.api.replies import GRACE_SECONDS, ReplyRequests, wait_wanted
from coordinator.runtime.api.streams import StreamRequests, document_of, last_id
from coordinator.runtime.api.way import checked_agent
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
from protocol.calls import CANCEL_TYPE, UNDO_PREFIX
from protocol.control.messages import Ingest
from protocol.errors import LimitExceeded
from protocol.headers import ORDERED_BY, checked_headers, trace_of
from protocol.limits import MESSAGE_BYTES_MAX, MIB
from protocol.system.slow_links import seconds_for
from protocol.values import exact_json

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.way import Way
    from protocol.control.messages import Ingested
    from protocol.ids import AgentId

INPUT_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX + 4096
"""The largest message as JSON, with its names. Base64 and escapes make it longer."""
LARGE_BYTES_MAX: Final = 256 * MIB
"""Bytes of all large bodies that are under way. Small ones need no limit of their own."""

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
    """The handler."""

    def __init__(self, way: Way, replies: ReplyRequests, streams: StreamRequests) -> None:
        self._way = way
        self.replies = replies
        self._streams = streams
        self._large: dict[int, int] = {}
        """Id of a request with a large body -> bytes that have come."""

    async def post(self, request: web.Request) -> web.StreamResponse:
        """Give a message to an agent. It is durable when the answer comes. With ``wait`` it is a call.

        With ``Accept: text/event-stream`` and without ``wait`` it is a call, too, which is answered with [its stream](docs/reference/long-turns.md#streams-over-http).

        Returns:
            201, or 200 if the token had come before: `AgentMessages._take`. A call is answered as by ``GET /v1/inputs/{token}``.
        """
        agent, wait = checked_agent(request.match_info["agent"]), wait_wanted(request)
        if listens := wait is None and request.headers.get("Accept", "").startswith("text/event-stream"):
            last_id(request)  # a wrong one is refused before the input is taken
        try:
            with nullcontext() if wait is None and not listens else self.replies.room():
                answer = await self._take(request, agent, wait, listens=listens)
        finally:
            self._large.pop(id(request), None)
        # A read has its answer already, and no position in the log.
        if listens and "position" in (taken := document_of(answer)):
            return await self._streams.serve(request, agent, taken["message"], None)
        return answer

    async def cancel(self, request: web.Request) -> web.Response:
        """Cancel an agent's current turn, or one of its inputs. The order is durable when the answer comes.

        Body:
            token: The token of the input. If that has not come yet, it is cancelled when it comes.

        Returns:
            `AgentMessages.cancel`.
        """
        agent = checked_agent(request.match_info["agent"])
        document = await read_object(request, {"token": str})
        _demand_unicode(document.get("token", ""))
        if document.get("token") == "":
            raise ApiError(400, "bad-value", "token is empty", "leave it out to cancel the current turn")
        if not self._way.reaches(agent):
            seconds = DEPLOY_SECONDS_MAX + ANSWER_SECONDS_MAX + GRACE_SECONDS
            return await self._way.forward.pass_on(request, body=document, seconds_max=seconds)
        order = dict(document, type=CANCEL_TYPE, body=None, headers={ORDERED_BY: caller_of(request)})
        _, answer = await self.hand_over(request, agent, order, 0)
        return json_answer(
            {
                "agent": agent,  # its id
                "cancelled": answer.message != "",  # whether a message was running or waiting
                "message": answer.message or None,  # its id
            }
        )

    async def _receive(self, request: web.Request) -> bytes:
        if request.content.is_eof() and request.content.total_bytes <= BODY_BYTES_MAX:
            return as_signed(request, request.content.read_nowait())  # it has come with the head, and needs no timer
        data, began = bytearray(), asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(BODY_SECONDS_MAX) as limit:
                async for piece in request.content.iter_chunked(1 << 16):
                    data += piece
                    if len(data) <= BODY_BYTES_MAX:
                        continue
                    if len(data) > INPUT_BYTES_MAX:
                        raise ApiError(413, "too-large", f"an input has at most {INPUT_BYTES_MAX} bytes")
                    self._large[id(request)] = len(data)
                    if sum(self._large.values()) > LARGE_BYTES_MAX:
                        raise ApiError(
                            429, "overloaded", "too many large inputs are under way", headers={"Retry-After": "1"}
                        )
                    limit.reschedule(began + BODY_SECONDS_MAX + seconds_for(len(data)))
        except TimeoutError:
            raise ApiError(408, "too-slow", f"the body comes too slowly: {len(data)} bytes so far") from None
        return as_signed(request, bytes(data))

    async def _take(self, request: web.Request, agent: AgentId, wait: float | None, *, listens: bool) -> web.Response:
        """What became of a message, once its participant has answered.

        Query:
            raw: With ``wait``, 1: the reply as participants read it, in base64.
            once: With ``wait``, 1: nobody will ask with this token again, so the agent need not keep the reply for long.

        Refusals:
            agent-busy: The agent has other work, and ``when_busy`` is ``refuse``.
            not-a-read: ``read`` is set, and the handler is not read-only.
            overloaded: Too much is in flight, or waits.
            token-conflict: The token came before with another agent or message.
            no-input-log: The participant cannot keep tokens.
            bad-message: No message has this type and version, or the body does not fit it.
            too-large: The message is too large.
            no-agent: Nobody hosts the agent. The error has ``starting`` if no participant is there, or one is away.
        """
        raw, once = query_flag(request, "raw"), query_flag(request, "once")
        document, size = _read_input(await self._receive(request))
        if document["type"].startswith(UNDO_PREFIX) and request.get(ROLE_KEY) == "client":
            # They show state, and reach agents that the token may not be good for.
            raise ApiError(
                403, "wrong-role", "role client may not undo, redo or copy", "it takes operator or participant"
            )
        if listens:
            document["call"] = True
        if "traceparent" in request.headers and "traceparent" not in (given := document.get("headers", {})):
            # In the body, they reach the agent's host over any coordinator.
            state = ",".join(request.headers.getall("tracestate", ()))
            document["headers"] = given | trace_of(request.headers["traceparent"], state)
        if not self._way.reaches(agent):
            seconds = max(DEPLOY_SECONDS_MAX + ANSWER_SECONDS_MAX, wait or 0) + GRACE_SECONDS + 2 + seconds_for(size)
            return await self._way.forward.pass_on(
                request, body=document, seconds_max=seconds, lasting=wait is not None
            )
        began = asyncio.get_running_loop().time()
        participant, answer = await self.hand_over(request, agent, document, size, call=wait is not None)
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
                "participant": participant,  # that has taken the message
                "message": answer.message,  # its id
                "position": answer.position,  # in the participant's input log
                "duplicate": answer.duplicate,  # whether the token had come before
                "dead_letter": answer.dead_letter or None,  # if that input is one: why, and how to retry it
                "ignored": answer.ignored,  # fields of the body that the message does not have; the first 100
            },
            status=200 if answer.duplicate else 201,
        )

    async def hand_over(
        self, request: web.Request, agent: AgentId, document: dict[str, Any], size: int, *, call: bool = False
    ) -> tuple[str, Ingested]:
        """Give a message to its agent's host. Returns that participant and its answer."""
        encoded = "encoded" in document
        try:
            body = (
                base64.b64decode(document["encoded"], validate=True) if encoded else exact_json.dumps(document["body"])
            )
        except ValueError:
            if not encoded:
                raise
            raise ApiError(400, "bad-value", "encoded is not base64") from None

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
                headers=tuple(document["headers"].items()) if "headers" in document else (),
            )

        participant, answer = await self._way.hand_over(request, agent, make, size)
        if answer.code:
            status = _STATUS_OF.get(answer.code, 409)
            headers = {"Retry-After": "1"} if status == 429 else {}
            raise ApiError(status, answer.code, answer.sentence, _HINT_OF.get(answer.code, ""), headers=headers)
        return participant, answer


def _demand_unicode(text: str) -> None:
    """JSON can spell half of a surrogate pair, and no message to a participant can hold it."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ApiError(400, "bad-value", "type and token must be valid Unicode") from None


def _parse(data: bytes) -> object:
    """The fields of a large message stay text. To build a million numbers would hold the loop for longer than an election."""
    if len(data) <= MIB:
        return exact_json.loads(data)
    try:
        parts = msgspec.json.decode(data.decode(json.detect_encoding(data)), type=dict[str, msgspec.Raw])
        return {key: raw if key == "body" else msgspec.json.decode(raw) for key, raw in parts.items()}
    except msgspec.MsgspecError as error:
        raise ValueError(error) from None


def _read_input(data: bytes) -> tuple[dict[str, Any], int]:
    """The body as a JSON object, and its size. Larger than other bodies may be: it holds a message.

    Body:
        type: Registered name of the message. Required.
        version: Registered version. Without it the newest.
        body: The message's fields. Required without ``encoded``.
        token: A name for this input. The same token again is the same input, and is handled once.
        when_busy: If the agent has other work: ``wait`` behind it, ``cancel`` it, or ``refuse`` this input.
        call: The agent keeps its reply, also without ``wait``.
        encoded: In place of ``body``: the message as participants encode it, in base64. It needs ``version``. A read is then answered in that form, too.
        read: This is a call of a read-only handler. Any other message is refused, and has no effect.
        headers: Texts by name, which [travel with the message](docs/reference/input.md#headers). Unless they have a ``traceparent``, they get the request's, and its ``tracestate``.
        labels: Texts by name, by which ``GET /v1/tasks`` [finds the task](docs/reference/history.md#labels).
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
    _demand_unicode(document["type"] + document.get("token", ""))
    if document["type"].startswith("cleancut."):
        raise ApiError(400, "bad-message", "types that begin with cleancut. are Cleancut's own")
    if document.get("when_busy", "wait") not in {"wait", "cancel", "refuse"}:
        raise ApiError(400, "bad-value", "when_busy must be wait, cancel or refuse")
    if not ("encoded" in document) <= document.get("version", 0) < 1 << 31:
        raise ApiError(400, "bad-value", "version must be a small whole number")
    if "headers" in document or "labels" in document:
        try:
            document["headers"] = dict(checked_headers(document.get("headers", {}), document.pop("labels", None)))
        except LimitExceeded as error:
            raise ApiError(400, "bad-headers", str(error)) from None
    return document, len(data)


def add_ingest_routes(app: web.Application, way: Way) -> AgentMessages:
    """`POST /v1/agents/{kind}/{name}/messages`, and the replies to calls; the slash may be written ``%2F``."""
    replies = ReplyRequests(way)
    streams = StreamRequests(way, replies)
    messages = AgentMessages(way, replies, streams)
    app.router.add_post("/v1/agents/{agent:.+}/messages", messages.post)
    app.router.add_post("/v1/agents/{agent:.+}/cancel", messages.cancel)
    app.router.add_get("/v1/hosts", HostList(way).hosts)
    app.router.add_get("/v1/inputs/{token:.+}", replies.by_token)
    app.router.add_get("/v1/agents/{agent:.+}/replies/{message:[0-9a-f]+}", replies.by_message)
    app.router.add_get("/v1/streams/{token:.+}", streams.by_token, allow_head=False)
    app.router.add_get("/v1/agents/{agent:.+}/streams/{message:[0-9a-f]+}", streams.by_message, allow_head=False)
    return messages
