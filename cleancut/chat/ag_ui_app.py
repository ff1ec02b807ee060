"""The AG-UI protocol. ``MESSAGES_SNAPSHOT`` is sent only if the page lacks messages, or has text that is void."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Literal, Unpack

import msgspec

from cleancut.adapters import Attachment, tried_with
from cleancut.adapters.browser_tools import BrowserTool

# Before `endpoint`, whose error would name only starlette of the two packages that this needs.
with tried_with("ag-ui-protocol", "1.0.0", extra="ag-ui"):
    from ag_ui import core

    _FILE_PARTS: dict[str, Any] = {"image": core.ImagePart, "audio": core.AudioPart, "video": core.VideoPart}

from cleancut.chat.endpoint import (
    ConversationOf,
    Endpoint,
    Extras,
    MessageHead,
    Options,
    Request,
    Response,
    Starlette,
    base_of,
    check_plain,
    decode,
    earlier_ids,
    files_of,
    respond,
)
from cleancut.chat.errors import RequestError
from cleancut.chat.exchanges import FAILED, Event, Exchange, Part, grows, parsed
from cleancut.chat.page_history import PageHistory
from cleancut.chat.session import Session
from participant import Client, TranscriptItem
from participant.effects.entries import TOKEN_BYTES

_QUESTION_ID: Final = re.compile(f"[0-9a-f]{{{2 * TOKEN_BYTES}}}")
_STATE_EVENTS: Final = ("STATE_SNAPSHOT", "STATE_DELTA")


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
    seen: set[str] | None = None


class _ToolMessage(msgspec.Struct, rename="camel"):
    tool_call_id: str
    content: Any = ""
    error: str | None = None


class _Body(msgspec.Struct, rename="camel"):
    thread_id: str
    run_id: str
    messages: list[msgspec.Raw]
    resume: list[_Resume] | None = None
    forwarded_props: _Props | None = None
    state: Any = None
    tools: list[BrowserTool] | None = None
    context: Any = None


class _AgUi(Endpoint):
    async def run(self, request: Request) -> Response:
        body: _Body = decode(await self.body(request), _Body)
        session = await self.session(request, body.thread_id)
        props = body.forwarded_props or _Props()
        resume = body.resume or []
        answers = {entry.interrupt_id: entry.payload for entry in resume if entry.status == "resolved"}
        check_plain(answers)
        user = _last_user_message(body)
        heads: list[MessageHead] = [decode(message, MessageHead) for message in body.messages]
        say = None
        if user is not None:
            shared = {"context": body.context or [], "state": body.state, "system": None}
            extras = Extras(props.settings, shared, body.tools or [])
            say = await self.message(request, session, user.id, _content(user), extras)
        if not all(map(_QUESTION_ID.fullmatch, answers)):
            return respond(session, None, _UnknownInterrupt(body, lambda _: []), {})
        await session.read()
        if not heads:
            await session.load_plain_history()
        was_idle = not session.pending
        before = session.latest()
        if not was_idle and user is None and any(head.role == "tool" for head in heads):
            answers |= _browser_results(body, heads, await session.calls_in_question())
            before = session.latest()
        if resume or answers:
            await session.answer(answers, {entry.interrupt_id for entry in resume if entry.status == "cancelled"})
        exchange = session.latest() or before
        # A plain agent has no transcript that would show that the message beside an answer is an old one.
        if user is not None and say is not None and not (session.is_plain and answers):
            regenerate = bool(props.regenerate) if resume else props.regenerate
            page = PageHistory(
                earlier=earlier_ids(body.messages), seen=props.seen, names_message=bool(regenerate), can_catch_up=True
            )
            await self.note(request, body.thread_id, say)
            exchange = await session.say(user.id, say, page, run=body.run_id, regenerate=regenerate)
        base = base_of(request, body.thread_id)

        def history(current: Exchange | None) -> list[Event]:
            """The saved exchanges, and only the user's message of the current one."""
            if session.is_plain and heads:  # without owner=, only the page has the history
                end = max((index + 1 for index, head in enumerate(heads) if head.role == "user"), default=0)
                return [decode(message, Event) for message in body.messages[:end]]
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
        # A page chooses the id of its own tool's result.
        ids = {f"{head.tool_call_id}-result" if head.tool_call_id else head.id for head in heads}
        on_page: list[Part] | None = None
        has_history = all(message["id"] in ids for message in history(exchange))
        if session.has_sent and was_idle:
            # A page that sends only its new message keeps its history to itself.
            is_current = has_history if len(heads) > 1 else not session.has_rewound
            on_page = [] if is_current else None
        elif answers and has_history and not session.has_sent:
            on_page = _parts_on_page(before, ids)
        encoder = _Encoder(body, history, on_page, is_reply=say is not None and not resume)
        if not heads:
            encoder.earlier_state = _state_events(session, exchange)
        return respond(session, exchange, encoder, {})

    def messages(self, exchanges: list[Exchange], base: str) -> list[Event]:
        messages = []
        for exchange in exchanges:
            if exchange.user is not None:
                messages.append(_dump(_user_message(exchange.id, exchange.user, base)))
            messages += _reply_messages(exchange.parts)
        return messages


def _browser_results(body: _Body, heads: list[MessageHead], asked: list[Part]) -> dict[str, Any]:
    """The results that the page has for its open calls, by question id."""
    questions = {call.id: call.question.id for call in asked if call.question and call.is_for_browser}
    results = {}
    for head, raw in zip(heads, body.messages, strict=True):
        if head.role == "tool" and (message := decode(raw, _ToolMessage)).tool_call_id in questions:
            results[questions[message.tool_call_id]] = {"output": message.content, "error": message.error or ""}
    check_plain(results)
    return results


def _results_in(body: _Body) -> set[str | None]:
    """The ids of the calls whose results a request has."""
    return {decode(message, MessageHead).tool_call_id for message in body.messages}


def _parts_on_page(exchange: Exchange | None, ids: set[str]) -> list[Part] | None:
    """The parts of a reply that waits for an answer, if the page has them all."""
    if exchange is None or not exchange.questions:
        return None
    if any(message["id"] not in ids for message in _reply_messages(exchange.parts)):
        return None
    return [part for part in exchange.parts if not part.is_bare_question]


def _state_events(session: Session, current: Exchange | None) -> list[Event]:
    """The events that bring a reloaded page to the state from before the current exchange."""
    earlier = (exchange for exchange in session.exchanges if current is None or exchange.input != current.input)
    events = [event for exchange in earlier for part in exchange.parts for event in part.events_of(_STATE_EVENTS)]
    start = max((index for index, event in enumerate(events) if event["type"] == "STATE_SNAPSHOT"), default=0)
    return events[start:]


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


def _parents(parts: list[Part]) -> dict[str, str]:
    """The id of each call's message. The text and the calls of one model response are one message."""
    by_step: dict[int, str] = {}
    parents = {}
    for part in parts:
        if part.tool:
            parents[part.id] = by_step.setdefault(part.step, part.id)
        elif not part.is_reasoning:
            by_step[part.step] = part.id
    return parents


def _reply_messages(parts: list[Part]) -> list[Event]:
    parents = _parents(parts)
    messages: dict[str, Any] = {}
    for part in parts:
        if part.is_reasoning:
            messages[part.id] = core.ReasoningMessage(id=part.id, content=part.text)
        elif not part.tool:
            messages[part.id] = core.AssistantMessage(id=part.id, content=part.text)
        elif not part.is_bare_question:
            call = core.ToolCall(id=part.id, function=core.FunctionCall(name=part.tool, arguments=part.text))
            parent = messages.setdefault(parents[part.id], core.AssistantMessage(id=part.id))
            parent.tool_calls = [*(parent.tool_calls or ()), call]
            if part.result is not None:
                name = f"{part.id}-result"
                error = part.result if part.failed else None
                messages[name] = core.ToolMessage(id=name, tool_call_id=part.id, content=part.result, error=error)
    return [*map(_dump, messages.values())]


def _interrupt(part: Part, question: TranscriptItem) -> core.Interrupt:
    asked = parsed(question.text)
    message = question.text if part.is_bare_question else f"Approve {part.tool}({part.text})?"
    return core.Interrupt(
        id=question.id,
        reason="input_required" if part.is_bare_question else "tool_call",
        message=asked if isinstance(asked, str) else message,
        tool_call_id=None if part.is_bare_question else part.id,
        response_schema=question.answer_schema,
        metadata={"question": asked},
    )


class _Encoder:
    """`on_page` has the reply's parts that the page has, or is None if the page needs the history.

    `is_reply`: the run answers a message, so all its parts are sent as events. Otherwise it joins a reply.
    """

    terminator = ""

    def __init__(
        self,
        body: _Body,
        history: Callable[[Exchange | None], list[Event]],
        on_page: list[Part] | None = None,
        *,
        is_reply: bool = False,
    ) -> None:
        self._ids: dict[str, Any] = {"thread_id": body.thread_id, "run_id": body.run_id}
        self._history = history
        self._is_reply = is_reply
        self._shown = on_page
        self._open: dict[str, Part] = {}
        self._page_ids: dict[str, str] = {}
        self._results_on_page = _results_in(body)
        """The calls whose events the page has applied."""
        self._own_results = set(self._results_on_page)
        """The results that the page has sent, until a snapshot replaces them."""
        self.earlier_state: list[Event] = []

    def start(self, file_report: Event | None) -> list[Event]:
        events = [_dump(core.RunStartedEvent(**self._ids))]
        if file_report is not None:
            events.append(_dump(core.CustomEvent(name="reverted-files", value=file_report)))
        return events + self.earlier_state

    def _snapshot(self, exchange: Exchange | None, parts: list[Part]) -> object:
        return core.MessagesSnapshotEvent.model_validate({"messages": self._history(exchange) + _reply_messages(parts)})

    def show(self, exchange: Exchange) -> list[Event]:
        parts = self._with_page_ids([part for part in exchange.parts if not part.is_bare_question])
        events: list[object] = []
        if self._shown is None or not grows(self._shown, parts):
            # The last part is sent as events, because it may be a text that is still growing.
            settled = parts if parts and parts[-1].tool else parts[:-1]
            self._shown = [] if self._shown is None and self._is_reply else settled
            events += [*self._close(), self._snapshot(exchange, self._shown)]
            self._own_results.clear()
        parents = _parents(parts)
        attached = []
        for index, part in enumerate(parts):
            old = self._shown[index] if index < len(self._shown) else Part("", "")
            events += self._changes(old, part, parents.get(part.id))
            if part.result is not None and part.id not in self._results_on_page:
                self._results_on_page.add(part.id)
                attached += part.events_of((*_STATE_EVENTS, "CUSTOM"))
        self._shown = parts
        return [*map(_dump, events), *attached]

    def _with_page_ids(self, parts: list[Part]) -> list[Part]:
        """Rename a text that a guardrail has masked. CopilotKit redraws a message only if its id or length changes."""
        renamed = []
        for index, part in enumerate(parts):
            old = self._shown[index] if self._shown and index < len(self._shown) else part
            if not part.tool and len(old.text) == len(part.text) and old.text != part.text:
                self._page_ids[part.id] = f"{old.id}-edited"
            renamed.append(replace(part, id=self._page_ids.get(part.id, part.id)))
        return renamed

    def _changes(self, old: Part, part: Part, parent: str | None) -> list[object]:
        events: list[object] = []
        if part.tool and not old.tool:
            events += [
                *self._close(),
                core.ToolCallStartEvent(tool_call_id=part.id, tool_call_name=part.tool, parent_message_id=parent),
                core.ToolCallArgsEvent(tool_call_id=part.id, delta=part.text),
                core.ToolCallEndEvent(tool_call_id=part.id),
            ]
        elif not part.tool and part.text != old.text:
            if part.id not in self._open:
                events += self._begin(part)
            content = core.ReasoningMessageContentEvent if part.is_reasoning else core.TextMessageContentEvent
            events.append(content(message_id=part.id, delta=part.text[len(old.text) :]))
        if part.result is not None and old.result is None and part.id not in self._own_results:
            name = f"{part.id}-result"
            events.append(core.ToolCallResultEvent(message_id=name, tool_call_id=part.id, content=part.result))
        return events

    def _begin(self, part: Part) -> list[object]:
        events = self._close() if any(other.is_reasoning for other in self._open.values()) else []
        self._open[part.id] = part
        if not part.is_reasoning:
            return [*events, core.TextMessageStartEvent(message_id=part.id, role="assistant")]
        message = core.ReasoningMessageStartEvent(message_id=part.id, role="reasoning")
        return [*events, core.ReasoningStartEvent(message_id=part.id), message]

    def _close(self) -> list[object]:
        events: list[object] = []
        for name, part in self._open.items():
            if part.is_reasoning:
                events += [core.ReasoningMessageEndEvent(message_id=name), core.ReasoningEndEvent(message_id=name)]
            else:
                events.append(core.TextMessageEndEvent(message_id=name))
        self._open.clear()
        return events

    def finish(self, exchange: Exchange) -> list[Event]:
        events = self._close() if self._shown is not None else [self._snapshot(None, [])]
        if exchange.ending == "failed":
            return [*map(_dump, [*events, core.RunErrorEvent(message=FAILED)])]
        if exchange.finish:
            events.append(core.CustomEvent(name="finish-reason", value=exchange.finish))
        for_people = [part for part in exchange.parts if not part.is_for_browser]
        outcome: Any = core.RunFinishedSuccessOutcome()
        if exchange.ending == "stopped":
            outcome = core.RunFinishedCancelledOutcome()
        elif interrupts := [_interrupt(part, part.question) for part in for_people if part.question]:
            outcome = core.RunFinishedInterruptOutcome(interrupts=interrupts)
        return [*map(_dump, [*events, core.RunFinishedEvent(**self._ids, outcome=outcome)])]


class _UnknownInterrupt(_Encoder):
    """Ends a run that answers something which was never a question."""

    def finish(self, exchange: Exchange) -> list[Event]:
        return [_dump(core.RunErrorEvent(message="This chat has no such interrupt. Reload the page."))]
