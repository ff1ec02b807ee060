"""The AG-UI protocol. ``MESSAGES_SNAPSHOT`` replaces the page's history with ours, and discards text after a crash."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, Unpack

import msgspec

from cleancut.adapters import Attachment, tried_with
from cleancut.chat.endpoint import (
    ConversationOf,
    Endpoint,
    Event,
    Options,
    Request,
    Response,
    Starlette,
    base_of,
    check_plain,
    decode,
    files_of,
    respond,
)
from cleancut.chat.exchanges import FAILED, Exchange, Part, grows, parsed
from cleancut.chat.session import RequestError
from participant import Client, TranscriptItem

with tried_with("ag-ui-protocol", "1.0.0", extra="ag-ui"):
    from ag_ui import core

    _FILE_PARTS: dict[str, Any] = {"image": core.ImagePart, "audio": core.AudioPart, "video": core.VideoPart}


def ag_ui(kind: str, client: Client, *, conversation: ConversationOf, **options: Unpack[Options]) -> Starlette:
    """Return an ASGI app that serves a kind to AG-UI's ``HttpAgent``. The arguments are those of `ai_sdk`."""
    return _AgUi(kind, client, conversation, options).app({})


class _Resume(msgspec.Struct, rename="camel"):
    interrupt_id: str
    status: Literal["resolved", "cancelled"]
    payload: Any = None


class _Props(msgspec.Struct):
    settings: dict[str, Any] = {}
    regenerate: bool | None = None


class _Body(msgspec.Struct, rename="camel"):
    thread_id: str
    run_id: str
    messages: list[msgspec.Raw]
    """Only the last one is decoded. The conversation has its own history."""
    resume: list[_Resume] | None = None
    forwarded_props: _Props | None = None
    state: Any = None
    tools: Any = None
    context: Any = None


class _AgUi(Endpoint):
    async def run(self, request: Request) -> Response:
        body: _Body = decode(await self.body(request), _Body)
        session = await self.session(request, body.thread_id)
        for feature, given in (("Shared state", body.state), ("A browser tool", body.tools), ("Context", body.context)):
            if given:
                raise RequestError(422, f"{feature} is not supported. Send values in forwardedProps.settings.")
        props = body.forwarded_props or _Props()
        resume = body.resume or []
        answers = {entry.interrupt_id: entry.payload for entry in resume if entry.status == "resolved"}
        check_plain(answers)
        user = _last_user_message(body)
        say = None
        if user is not None:
            say = await self.message(request, session, user.id, _content(user), props.settings)
        await session.read()
        if resume:
            await session.answer(answers, {entry.interrupt_id for entry in resume if entry.status == "cancelled"})
        exchange = session.latest()
        if user is not None and say is not None:
            regenerate = bool(props.regenerate) if resume else props.regenerate
            exchange = await session.say(user.id, say, run=body.run_id, regenerate=regenerate)
        base = base_of(request, body.thread_id)

        def history(current: Exchange | None) -> list[Event]:
            """The saved exchanges, and only the user's message of the current one."""
            messages = []
            for other in session.exchanges:
                if current is not None and other.id == current.id:
                    break
                messages += self.messages([other], base)
            if current is not None and user is not None and user.id == current.id:
                messages.append(_dump(user))  # the transcript lacks it before its turn starts, and if it is dropped
            elif current is not None and current.user is not None:
                messages.append(_dump(_user_message(current.id, current.user, base)))
            return messages

        if user is None:
            await session.catch_up()
        return respond(session, exchange, _Encoder(body, history, is_reply=say is not None and not resume), {})

    def messages(self, exchanges: list[Exchange], base: str) -> list[Event]:
        messages = []
        for exchange in exchanges:
            if exchange.user is not None:
                messages.append(_dump(_user_message(exchange.id, exchange.user, base)))
            messages += _reply_messages(exchange.parts)
        return messages


def _dump(model: Any) -> Event:  # noqa: ANN401 - any model of the protocol
    return dict(model.model_dump(mode="json", by_alias=True, exclude_none=True))


def _last_user_message(body: _Body) -> core.UserMessage | None:
    last = decode(body.messages[-1], dict[str, Any]) if body.messages else {}
    if last.get("role") != "user":
        return None
    check_plain(last)
    try:
        return core.UserMessage.model_validate(last)
    except ValueError:
        raise RequestError(400, "The last message is not a valid user message of AG-UI 1.0.") from None


def _content(user: core.UserMessage) -> list[str | Attachment]:
    if isinstance(user.content, str):
        return [user.content]
    parts: list[str | Attachment] = []
    for part in user.content:
        if part.type == "text":
            parts.append(part.text)
            continue
        source = part.source
        # A provider's file id could name another customer's upload.
        if source.type == "file" or not source.value:
            raise RequestError(422, "Send a file as data. File ids of a model provider are not supported.")
        url = f"data:;base64,{source.value}" if source.type == "data" else source.value
        name = part.metadata.get("filename", "") if isinstance(part.metadata, dict) else ""
        parts.append(Attachment(url, source.mime_type or f"{part.type}/*", str(name)))
    return parts


def _user_message(name: str, user: TranscriptItem, base: str) -> core.UserMessage:
    if not user.files:
        return core.UserMessage(id=name, content=user.text)
    parts: list[Any] = [core.TextPart(text=user.text)] if user.text else []
    for file in files_of(user, base):
        cls = _FILE_PARTS.get(file.media_type.partition("/")[0], core.DocumentPart)
        source = core.UrlSource(value=file.url, mime_type=file.media_type)
        parts.append(cls(source=source, metadata={"filename": file.name}))
    return core.UserMessage(id=name, content=parts)


def _reply_messages(parts: list[Part]) -> list[Event]:
    messages: list[object] = []
    for part in parts:
        if not part.tool:
            messages.append(core.AssistantMessage(id=part.id, content=part.text))
        elif not part.is_bare_question:
            call = core.ToolCall(id=part.id, function=core.FunctionCall(name=part.tool, arguments=part.text))
            messages.append(core.AssistantMessage(id=part.id, tool_calls=[call]))
            if part.result is not None:
                messages.append(core.ToolMessage(id=f"{part.id}-result", tool_call_id=part.id, content=part.result))
    return [*map(_dump, messages)]


def _interrupt(part: Part, question: TranscriptItem) -> core.Interrupt:
    asked = parsed(question.text)
    return core.Interrupt(
        id=question.id,
        reason="input_required" if part.is_bare_question else "tool_call",
        message=asked if isinstance(asked, str) else None,
        tool_call_id=None if part.is_bare_question else part.id,
        response_schema=question.answer_schema,
        metadata={"question": asked},
    )


class _Encoder:
    """`is_reply`: the run answers a message, so all its parts are sent as events. Otherwise it joins a reply."""

    def __init__(self, body: _Body, history: Callable[[Exchange | None], list[Event]], *, is_reply: bool) -> None:
        self._ids: dict[str, Any] = {"thread_id": body.thread_id, "run_id": body.run_id}
        self._history = history
        self._is_reply = is_reply
        self._shown: list[Part] | None = None
        self._open: list[str] = []

    def start(self, file_report: Event | None) -> list[Event]:
        events = [_dump(core.RunStartedEvent(**self._ids))]
        if file_report is not None:
            events.append(_dump(core.CustomEvent(name="reverted-files", value=file_report)))
        return events

    def _snapshot(self, exchange: Exchange | None, parts: list[Part]) -> object:
        return core.MessagesSnapshotEvent.model_validate({"messages": self._history(exchange) + _reply_messages(parts)})

    def show(self, exchange: Exchange) -> list[Event]:
        parts = [part for part in exchange.parts if not part.is_bare_question]
        events: list[object] = []
        if self._shown is None or not grows(self._shown, parts):
            # The last part is sent as events, because it may be a text that is still growing.
            settled = parts if parts and parts[-1].tool else parts[:-1]
            self._shown = [] if self._shown is None and self._is_reply else settled
            events += [*self._close(), self._snapshot(exchange, self._shown)]
        for index, part in enumerate(parts):
            events += self._changes(self._shown[index] if index < len(self._shown) else Part("", ""), part)
        self._shown = parts
        return [*map(_dump, events)]

    def _changes(self, old: Part, part: Part) -> list[object]:
        events: list[object] = []
        if part.tool and not old.tool:
            events += [
                *self._close(),
                core.ToolCallStartEvent(tool_call_id=part.id, tool_call_name=part.tool, parent_message_id=part.id),
                core.ToolCallArgsEvent(tool_call_id=part.id, delta=part.text),
                core.ToolCallEndEvent(tool_call_id=part.id),
            ]
        elif not part.tool and part.text != old.text:
            if part.id not in self._open:
                self._open.append(part.id)
                events.append(core.TextMessageStartEvent(message_id=part.id, role="assistant"))
            events.append(core.TextMessageContentEvent(message_id=part.id, delta=part.text[len(old.text) :]))
        if part.result is not None and old.result is None:
            name = f"{part.id}-result"
            events.append(core.ToolCallResultEvent(message_id=name, tool_call_id=part.id, content=part.result))
        return events

    def _close(self) -> list[object]:
        events: list[object] = [core.TextMessageEndEvent(message_id=name) for name in self._open]
        self._open.clear()
        return events

    def finish(self, exchange: Exchange) -> list[Event]:
        events = self._close() if self._shown is not None else [self._snapshot(None, [])]
        if exchange.ending == "failed":
            return [*map(_dump, [*events, core.RunErrorEvent(message=FAILED)])]
        outcome: Any = core.RunFinishedSuccessOutcome()
        if exchange.ending == "stopped":
            outcome = core.RunFinishedCancelledOutcome()
        elif interrupts := [_interrupt(part, part.question) for part in exchange.parts if part.question]:
            outcome = core.RunFinishedInterruptOutcome(interrupts=interrupts)
        return [*map(_dump, [*events, core.RunFinishedEvent(**self._ids, outcome=outcome)])]
