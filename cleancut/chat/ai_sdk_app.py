"""The AI SDK's UI message stream. A whole reply is one *step*, so that ``reset-step`` can discard it after a crash."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, Final, Literal, Unpack

import msgspec

from cleancut.adapters import NOT_MADE, UNKNOWN, Attachment
from cleancut.chat.endpoint import (
    ConversationOf,
    Endpoint,
    Event,
    Options,
    Request,
    Response,
    Starlette,
    check_plain,
    decode,
    files_of,
    respond,
)
from cleancut.chat.exchanges import FAILED, Exchange, Part, grows, parsed
from cleancut.chat.session import RequestError
from participant import Client
from protocol.following import item_id

_HEADERS: Final = {"x-vercel-ai-ui-message-stream": "v1"}


def ai_sdk(kind: str, client: Client, *, conversation: ConversationOf, **options: Unpack[Options]) -> Starlette:
    """Return an ASGI app that serves a kind to the AI SDK's ``useChat``.

    Args:
        kind: A kind from any adapter. Edit and regenerate need its ``undo=``.
        client: A client of the agents' program. An access token with the role ``client`` is enough.
        conversation: Takes the request and the browser's chat id, and returns the agent's name, or None to deny access.
            It may be ``async``. The browser chooses the id, so combine it with the authenticated user.
        options: ``may_answer(question)`` and ``show_tool(name)`` select the questions and tool calls that the visitor
            gets; by default, all. ``settings(request, sent)`` returns a message's settings; by default, those sent.
            ``allow_url(url)`` accepts a file by URL; by default, none. ``max_bytes`` limits a request (8 MiB).
            ``revert_files`` says whether edit and regenerate revert the agent's workspaces; by default they do, except
            for the shared ones of a participant with ``strict=True``.
    """
    endpoint = _AiSdk(kind, client, conversation, options)
    return endpoint.app({"/{chat}/stream": endpoint.resume})


class _Approval(msgspec.Struct):
    id: str
    approved: bool = False
    reason: str | None = None


class _Part(msgspec.Struct, rename="camel"):
    type: str
    text: str = ""
    url: str = ""
    media_type: str = ""
    filename: str = ""
    tool_call_id: str = ""
    state: str = ""
    input: Any = None
    output: Any = None
    error_text: str | None = None
    approval: _Approval | None = None


class _Message(msgspec.Struct):
    id: str
    role: Literal["user", "assistant"]
    parts: list[_Part]


class _Body(msgspec.Struct):
    id: str
    messages: list[msgspec.Raw]
    """Only the last one is decoded. The conversation has its own history."""
    trigger: Literal["submit-message", "regenerate-message"] = "submit-message"
    settings: dict[str, Any] = {}
    answers: dict[str, Any] = {}
    tools: Any = None
    system: Any = None


class _AiSdk(Endpoint):
    async def run(self, request: Request) -> Response:
        body: _Body = decode(await self.body(request), _Body)
        session = await self.session(request, body.id)
        if body.tools or body.system:
            raise RequestError(422, "Browser tools and system prompts are not supported. Define them in the agent.")
        if not body.messages:
            raise RequestError(400, "The request has no message.")
        last: _Message = decode(body.messages[-1], _Message)
        if last.role == "user":
            say = await self.message(request, session, last.id, [*map(_content, last.parts)], body.settings)
            await session.read()
            exchange = await session.say(last.id, say, regenerate=body.trigger == "regenerate-message")
            return respond(session, exchange, _Encoder(exchange, None), _HEADERS)
        approvals = (part.approval for part in last.parts if part.approval and part.state == "approval-responded")
        answers = {given.id: {"approved": given.approved, "reason": given.reason} for given in approvals} | body.answers
        check_plain(answers)
        if not answers:
            raise RequestError(422, "Send a user's message or an approval. Browser tools are not supported.")
        await session.read()
        await session.answer(answers)
        latest = session.latest()
        if latest is None or _reply_id(latest) != last.id:
            raise RequestError(409, "This reply is no longer the newest. Reload the page.")
        return respond(session, latest, _Encoder(latest, last), _HEADERS)

    async def resume(self, request: Request) -> Response:
        """Replay the newest reply, even a finished one: it may have ended just after the page read the history."""
        session = await self.session(request, request.path_params["chat"])
        await session.read()
        latest = session.latest()
        if latest is None:
            return Response(status_code=204)
        return respond(session, latest, _Encoder(latest, None), _HEADERS)

    def messages(self, exchanges: list[Exchange], base: str) -> list[Event]:
        messages = []
        for exchange in exchanges:
            if (user := exchange.user) is not None:
                parts = [
                    {"type": "file", "url": file.url, "mediaType": file.media_type, "filename": file.name}
                    for file in files_of(user, base)
                ]
                if user.text:
                    parts.append({"type": "text", "text": user.text})
                messages.append({"id": exchange.id, "role": "user", "parts": parts})
            if exchange.parts:
                parts = [{"type": "step-start"}, *map(_stored, exchange.parts)]
                messages.append({"id": _reply_id(exchange), "role": "assistant", "parts": parts})
        return messages


def _reply_id(exchange: Exchange) -> str:
    return item_id(exchange.input, exchange.id, "reply")


def _content(part: _Part) -> str | Attachment:
    if part.type == "text":
        return part.text
    if part.type == "file" and part.url and part.media_type:
        return Attachment(part.url, part.media_type, part.filename)
    raise RequestError(422, "A message may have only text parts, and file parts with a url and a mediaType.")


def _stored(part: Part) -> Event:
    if not part.tool:
        return {"type": "text", "text": part.text, "state": "done"}
    call = {"type": f"tool-{part.tool}", "toolCallId": part.id, "input": parsed(part.text)}
    if part.declined:
        return call | {"state": "output-denied", "approval": {"id": _closed_approval_id(part), "approved": False}}
    if part.result is not None:
        state, fields = _outcome(part.result)
        return call | {"state": state, **fields}
    if part.question is not None:
        return call | {"state": "approval-requested", "approval": {"id": part.question.id}}
    return call | {"state": "input-available"}


def _outcome(result: str) -> tuple[str, Event]:
    """The state and fields of a call that has ended. A page renders ``output-available`` as a success."""
    # Without this flag, a page with `lastAssistantMessageIsCompleteWithToolCalls` would post each finished reply back.
    on_server = {"providerExecuted": True}
    if result in {NOT_MADE, UNKNOWN}:
        return "output-error", {"errorText": result, **on_server}
    return "output-available", {"output": result, **on_server}


def _closed_approval_id(part: Part) -> str:
    """The protocol requires an approval on a denied call, but the transcript keeps no answered question."""
    return f"{part.id}-approval"


def _result_on_page(part: _Part) -> str | None:
    if part.state == "output-denied":
        return ""
    return part.error_text if part.output is None else str(part.output)


class _Encoder:
    """`continued` is the reply as the page has it. It only decides which events the page still needs."""

    def __init__(self, exchange: Exchange, continued: _Message | None) -> None:
        self._opening: list[Event] = [{"type": "start", "messageId": _reply_id(exchange)}]
        self._shown: list[Part] = []
        self._open: dict[int, str] = {}
        """The ids of the text parts that can still grow, by index."""
        self._with_approval: set[str] = set()
        """The calls for which the page has an approval."""
        if continued is None:
            self._opening.append({"type": "start-step"})
            return
        still_open = {question.id for question in exchange.questions}
        for part in continued.parts:
            if part.type == "text":
                self._shown.append(Part("", part.text))
            elif part.approval and part.approval.id == part.tool_call_id:
                if part.state != "output-available" and part.tool_call_id not in still_open:
                    self._opening.append(_output(part.tool_call_id, "answered"))
            elif part.type.startswith("tool-"):
                if part.approval:
                    self._with_approval.add(part.tool_call_id)
                tool = part.type.removeprefix("tool-")
                self._shown.append(Part(part.tool_call_id, json.dumps(part.input), tool, _result_on_page(part)))

    def start(self, file_report: Event | None) -> list[Event]:
        if file_report is None:
            return self._opening
        # It precedes the step, so that `reset-step` does not discard it.
        start, *rest = self._opening
        return [start, {"type": "data-reverted-files", "data": file_report}, *rest]

    def show(self, exchange: Exchange) -> list[Event]:
        parts = [part for part in exchange.parts if not part.is_bare_question]
        parts = [replace(part, result="") if part.declined else part for part in parts]  # a denied call has no output
        events: list[Event] = []
        if not grows(self._shown, parts):
            events += [*self._close(), {"type": "reset-step"}]
            self._shown = []
            self._with_approval.clear()
        for index, part in enumerate(parts):
            is_new = index >= len(self._shown)
            old = Part("", "") if is_new else self._shown[index]
            if part.tool:
                if is_new:
                    events += [*self._close(), _input(part)]
                if part.result is not None and old.result is None:
                    events += self._denial(part) if part.declined else [_output(part.id, part.result)]
            elif part.text != old.text:
                if index not in self._open:
                    self._open[index] = part.id
                    events.append({"type": "text-start", "id": part.id})
                events.append({"type": "text-delta", "id": self._open[index], "delta": part.text[len(old.text) :]})
        self._shown = parts
        return events

    def _denial(self, part: Part) -> list[Event]:
        denied = {"type": "tool-output-denied", "toolCallId": part.id}
        if part.id in self._with_approval:
            return [denied]
        return [_approval_request(part.id, _closed_approval_id(part)), denied]

    def _close(self) -> list[Event]:
        events = [{"type": "text-end", "id": name} for name in self._open.values()]
        self._open.clear()
        return events

    def finish(self, exchange: Exchange) -> list[Event]:
        events = self._close()
        if exchange.ending == "failed":
            return [*events, {"type": "error", "errorText": FAILED}]
        if exchange.ending == "stopped":
            return [*events, {"type": "abort"}]
        for part in exchange.parts:
            if part.is_bare_question:
                events.append(_input(part))
            if part.question is not None:
                events.append(_approval_request(part.id, part.question.id))
        reason = "tool-calls" if exchange.questions else "stop"
        return [*events, {"type": "finish-step"}, {"type": "finish", "finishReason": reason}]


def _input(part: Part) -> Event:
    return {"type": "tool-input-available", "toolCallId": part.id, "toolName": part.tool, "input": parsed(part.text)}


def _output(call_id: str, result: str) -> Event:
    state, fields = _outcome(result)
    return {"type": f"tool-{state}", "toolCallId": call_id, **fields}


def _approval_request(call_id: str, approval_id: str) -> Event:
    return {"type": "tool-approval-request", "approvalId": approval_id, "toolCallId": call_id}
