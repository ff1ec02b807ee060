"""The requests of A2A, as calls of the agents in `cleancut.a2a.tasks`. The SDK reads and writes the protocol."""

# ruff: noqa: ANN401, TC002 - any JSON; each import from the SDK is checked

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, NoReturn
from urllib.parse import quote

from cleancut.a2a.tasks import OPEN, Add, Find, Get, Move, Note, Open, Record, Run, ending
from cleancut.adapters import tried_with
from participant import CallFailed, CallTimeout, Client, Missed, Question, Rejected, Restarted
from protocol import ConfigError, Overloaded, Refused, Unsavable
from protocol.ids import agent_id

with tried_with("a2a-sdk", "1.4.1", extra="a2a"):
    from a2a import types
    from a2a.server import routes
    from a2a.server.context import ServerCallContext
    from a2a.server.events import Event
    from a2a.server.request_handlers import RequestHandler, build_error_response, validate_request_params
    from a2a.utils import errors
    from a2a.utils.error_handlers import build_rest_error_payload
    from a2a.utils.input_mode_validator import validate_input_modes
    from a2a.utils.task import apply_history_length, validate_history_length, validate_page_size
    from google.protobuf.json_format import MessageToDict, ParseDict, ParseError  # type: ignore[import-untyped]
    from starlette.applications import Starlette
    from starlette.middleware import Middleware
    from starlette.requests import Request
    from starlette.responses import JSONResponse
    from starlette.types import ASGIApp, Receive, Scope, Send

log = logging.getLogger("cleancut.a2a")

_MESSAGE_BYTES_MAX: Final = 1 << 20
_NAME_MAX: Final = 190
"""Of a context's agent. Its runner has this name after the kind, within the limit for names."""
_LOOK_SECONDS: Final = (0.05, 1.0)
"""Who waits for a task looks for its question after pauses that grow from the first to the second."""
_LOOKS_PER_SECOND: Final = 50
"""Of all who wait in this process. Each look is a request to the leading coordinator."""
_RESTART_SECONDS: Final = 30
_WORDS: Final = {"yes": True, "no": False, "true": True, "false": False}
_listening: set[asyncio.Task[None]] = set()


def app(
    kind: str,
    client: Client,
    *,
    url: str,
    description: str = "",
    card: Mapping[str, Any] | None = None,
    may_answer: Callable[[Question], bool] = lambda _: True,
    v0_3: bool = False,
) -> Starlette:
    """An ASGI app that serves a kind over A2A. It authenticates nobody: add your middleware.

    Args:
        kind: It takes `Say`, and is hosted on demand. The agents' program also hosts `HOSTS`.
        client: Reaches that program. In a cluster it needs an operator's token.
        url: Where callers reach this app.
        description: What the agent is good for.
        card: Fields of the agent card as JSON, such as ``skills`` or ``securitySchemes``. They replace the defaults.
        may_answer: Whether a question of the agent is for the caller. While another is open, the task is ``working``.
        v0_3: Also serve JSON-RPC clients of version 0.3. The card then has fields that 1.0 does not know.

    Raises:
        ConfigError: `url` or `card` is wrong.
        IllegalName: `kind` is no kind.
    """
    agent_id(f"{kind}/name")
    if not re.match("https?://[^/]", url):
        raise ConfigError("url", f"{url!a} is no address: give one like 'https://desk.example.com'")
    about, modes = (
        {"name": kind, "description": description or f"The agent {kind}."},
        ["text/plain", "application/json"],
    )
    places = [("JSONRPC", "/", "1.0"), ("HTTP+JSON", "", "1.0"), *[("JSONRPC", "/", "0.3")] * v0_3]
    fields = {
        **about,
        "version": "1",
        "supportedInterfaces": [
            {"url": url.rstrip("/") + path, "protocolBinding": binding, "protocolVersion": version}
            for binding, path, version in places
        ],
        "capabilities": {"streaming": True},
        "defaultInputModes": modes,
        "defaultOutputModes": modes,
        "skills": [{"id": kind, **about, "tags": [kind]}],
        **(card or {}),
    }
    try:
        made = ParseDict(fields, types.AgentCard())
    except ParseError as error:
        raise ConfigError("card", str(error)) from None
    handler = _Handler(kind, client, made, may_answer)
    return Starlette(
        routes=[
            *routes.create_agent_card_routes(made, cache_control="max-age=300"),
            *routes.create_jsonrpc_routes(handler, "/", _Callers(), enable_v0_3_compat=v0_3),
            *routes.create_rest_routes(handler, _Callers()),
        ],
        middleware=[Middleware(_only_json)],
    )


def _only_json(inner: ASGIApp) -> ASGIApp:
    """Any web page can have a browser post a form or plain text here, with the cookies of its user."""

    async def outer(scope: Scope, receive: Receive, send: Send) -> None:
        headers = dict(scope.get("headers", ()))
        has_body = headers.get(b"content-length", b"0") != b"0" or b"transfer-encoding" in headers
        if not has_body or re.match(rb"(?i)application/(a2a\+)?json\s*(;|$)", headers.get(b"content-type", b"")):
            return await inner(scope, receive, send)
        error = errors.ContentTypeNotSupportedError("send the body with Content-Type: application/json")
        if scope["path"].endswith("/"):
            return await JSONResponse(build_error_response(None, error), 415)(scope, receive, send)
        document = {"error": {**build_rest_error_payload(error)["error"], "code": 415}}
        return await JSONResponse(document, 415)(scope, receive, send)

    return outer


class _Callers(routes.DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        """The SDK knows a user by the display name, which two may share."""
        context = super().build(request)
        context.state["caller"] = str(request.user.identity) if context.user.is_authenticated else ""
        if context.user.is_authenticated and not context.state["caller"]:
            raise errors.InternalError("the server's middleware has given this user no identity")
        return context


def _digest(*texts: str) -> str:
    return hashlib.sha256(json.dumps(texts).encode()).hexdigest()[:32]


def _whole(number: str) -> float:
    """The protocol has only floats, and a question may want an int."""
    return int(value) if (value := float(number)).is_integer() and abs(value) <= 2**53 else value


def _values(note: Note) -> list[Any]:
    return [part.get("text", part.get("data")) for part in json.loads(note.parts, parse_float=_whole)]


def _text(values: list[Any]) -> str:
    return "\n".join(each if isinstance(each, str) else json.dumps(each, ensure_ascii=False) for each in values)


def _parts(value: Any) -> list[dict[str, Any]]:
    return [{"text": value} if isinstance(value, str) else {"data": value}]


def _task(record: Record, question: Note | None = None) -> types.Task:
    def message(note: Note) -> dict[str, Any]:
        role = "ROLE_AGENT" if note.question == note.id or note.id == record.id else "ROLE_USER"
        ids = {"messageId": note.id, "taskId": record.id, "contextId": record.context}
        return {**ids, "role": role, "parts": json.loads(note.parts)}

    state = "input_required" if question else record.state
    updated = datetime.fromtimestamp(record.updated, UTC).isoformat()
    status: dict[str, Any] = {"state": f"TASK_STATE_{state.upper()}", "timestamp": updated}
    task = {"id": record.id, "contextId": record.context, "status": status, "history": [*map(message, record.notes)]}
    if state == "completed":
        if (reply := json.loads(record.result)) is not None:
            task["artifacts"] = [{"artifactId": "reply", "parts": _parts(reply)}]
    elif question or record.result:
        status["message"] = message(question or Note(record.id, json.dumps(_parts(record.result))))
    made: types.Task = ParseDict(task, types.Task())
    return made


@contextmanager
def _as_protocol_errors() -> Iterator[None]:
    """Cleancut's own errors name folders and addresses, so they go to the log."""
    try:
        yield
    except Rejected as error:
        raise errors.InvalidParamsError(str(error)) from None
    except (Refused, Overloaded, CallFailed, CallTimeout, ConfigError) as error:
        hint = ". Add *cleancut.a2a.HOSTS to hosts" if getattr(error, "code", "") == "no-agent" else ""
        log.warning("an A2A request has failed: %s%s", error, hint)
        raise errors.InternalError("the agents cannot be reached: send the same request again later") from None


@dataclass
class _Job:
    """One task, during one request."""

    client: Client
    may_answer: Callable[[Question], bool]
    keeper: str
    record: Record

    @property
    def _runner(self) -> str:
        return f"a2a-runner/{self.record.agent.replace('/', ':')}"

    @property
    def _token(self) -> str:
        return f"a2a-{self.record.id}"

    @property
    def _run(self) -> Run:
        return Run(self.keeper, self.record.id, self.record.agent)

    async def read(self) -> None:
        self.record = await self.client.call(self.keeper, Get(self.record.id), answer=Record | None) or self.record

    async def start(self) -> None:
        if self.record.state == "submitted":
            await self.client.ingest(self._runner, self._run, token=self._token, call=True)

    async def cancel(self) -> None:
        await self.client.cancel(self._runner, self._token)
        await self._end(lambda: self.client.call(self._runner, self._run, token=self._token))
        await self.read()

    async def _end(self, call: Callable[[], Awaitable[object]]) -> None:
        """A runner notes the end itself, unless the task is cancelled before it has begun, or the runner has failed."""
        try:
            await call()
        except CallFailed as error:
            await self.client.call(self.keeper, ending(self.record.id, error))

    async def _asked(self) -> dict[str, Question]:
        """The open questions for the caller. After a restart one has no input token until its turn has come to it again."""
        shown = {each.id for each in self.record.notes}
        return {
            each.token: each
            for each in await self.client.questions(self.record.agent)
            if (each.input_token == self._token or each.token in shown) and self.may_answer(each)
        }

    async def show(self) -> types.Task:
        """The task as it stands. A new question goes into its history first."""
        asked = await self._asked() if self.record.state in OPEN else {}
        if asked and not any(each.id in asked for each in self.record.notes):
            first = next(iter(asked.values()))
            note = Note(first.token, json.dumps(_parts(first.question)), first.token)
            await self.client.call(self.keeper, Add(self.record.id, note))
            await self.read()
        open_notes = [each for each in self.record.notes if each.id in asked and self.record.state in OPEN]
        return _task(self.record, open_notes[-1] if open_notes else None)

    async def answer(self, note: Note) -> None:
        for _ in range(_RESTART_SECONDS * 5):
            asked = await self._asked()
            if all(each.input_token for each in asked.values()):
                break
            await asyncio.sleep(0.2)  # the type that a question wants is known only while its turn waits
        else:
            raise Refused(
                "not-reached", f"no turn of {self.record.agent} waits for its question: see `cleancut status`"
            )
        question = await self.client.call(self.keeper, Add(self.record.id, note, list(asked)))
        if not question and note.id != self.record.notes[0].id:
            raise errors.UnsupportedOperationError("this task asks nothing now: leave taskId out to begin another")
        if question in asked:
            values = _values(note)
            value = values[0] if len(values) == 1 else _text(values)
            try:
                await self.client.answer(question, value)
            except Unsavable as error:
                try:
                    word = value.strip().lower()
                    await self.client.answer(question, _WORDS[word] if word in _WORDS else json.loads(value))
                except (Unsavable, AttributeError, ValueError, RecursionError):
                    raise errors.InvalidParamsError(f"this does not answer the question: {error}") from None
        await self.read()

    async def follow(self, task: types.Task, *, past_questions: bool = False) -> AsyncGenerator[Event, None]:
        """The words and the changes of state that come after `task`."""
        ids: dict[str, Any] = {"task_id": task.id, "context_id": task.context_id}
        items: asyncio.Queue[object] = asyncio.Queue(64)

        async def listen() -> None:
            async for item in self.client.stream(self._runner, self._run, token=self._token, item=Any):
                await items.put(item)

        clock, pause, look_at, append = asyncio.get_running_loop().time, _LOOK_SECONDS[0], 0.0, False
        listening, item = asyncio.create_task(self._end(listen)), asyncio.create_task(items.get())
        _listening.add(listening)
        try:
            while self.record.state in OPEN and (past_questions or not task.status.HasField("message")):
                await asyncio.wait({listening, item}, timeout=look_at - clock(), return_when=asyncio.FIRST_COMPLETED)
                if item.done():
                    got, item = item.result(), asyncio.create_task(items.get())
                    # Other items, such as the calls of tools, are not for strangers.
                    if (words := {Restarted: "", Missed: " [...] ", str: got}.get(type(got))) is not None:
                        artifact = ParseDict({"artifactId": "reply", "parts": _parts(words)}, types.Artifact())
                        append &= not isinstance(got, Restarted)
                        yield types.TaskArtifactUpdateEvent(**ids, artifact=artifact, append=append)
                        append = True
                    continue
                ended, before = listening.done(), task.status
                if ended:
                    listening.result()
                try:
                    if ended or self.record.state == "submitted":
                        await self.read()
                    if ended and self.record.state in OPEN:  # its record was dropped, and its message came again
                        await self.client.call(self.keeper, Move(task.id, "failed", "Its result is not kept any more."))
                        await self.read()
                    task = await self.show()
                except (Refused, CallTimeout):
                    if ended:
                        raise  # else the agents are away, and the stream waits for them
                pause = min(pause * 1.5, _LOOK_SECONDS[1])
                look_at = clock() + max(pause, len(_listening) / _LOOKS_PER_SECOND)
                for artifact in task.artifacts:
                    yield types.TaskArtifactUpdateEvent(**ids, artifact=artifact, last_chunk=True)
                if (task.status.state, task.status.message) != (before.state, before.message):
                    yield types.TaskStatusUpdateEvent(**ids, status=task.status)
        finally:
            _listening.discard(listening)
            listening.cancel()
            item.cancel()


class _Handler(RequestHandler):
    def __init__(
        self, kind: str, client: Client, card: types.AgentCard, may_answer: Callable[[Question], bool]
    ) -> None:
        self._kind, self._client, self._card, self._may_answer = kind, client, card, may_answer

    def _keeper(self, caller: str, task: str) -> str:
        """The first half of a task's id stands for its context."""
        return f"a2a-tasks/{self._kind}:{f'caller:{_digest(caller)}' if caller else task[:32]}"

    async def _job(self, task: str, context: ServerCallContext) -> _Job:
        if re.fullmatch("[0-9a-f]{64}", task):
            keeper = self._keeper(context.state["caller"], task)
            if record := await self._client.call(keeper, Get(task), answer=Record | None):
                return _Job(self._client, self._may_answer, keeper, record)
        raise errors.TaskNotFoundError

    async def _take(self, params: types.SendMessageRequest, context: ServerCallContext) -> _Job:
        message, caller = params.message, context.state["caller"]
        validate_history_length(params.configuration)
        validate_input_modes(message, self._card)
        if params.configuration.HasField("task_push_notification_config"):
            raise errors.PushNotificationNotSupportedError
        if any(part.WhichOneof("content") not in {"text", "data"} for part in message.parts):
            raise errors.ContentTypeNotSupportedError("this agent takes parts with text or data, and no files")
        if message.ByteSize() > _MESSAGE_BYTES_MAX:
            raise errors.InvalidParamsError(f"a message has at most {_MESSAGE_BYTES_MAX} bytes")
        note = Note(message.message_id, json.dumps(MessageToDict(message)["parts"], sort_keys=True))
        if message.task_id:
            job = await self._job(message.task_id, context)
            if message.context_id not in {"", job.record.context}:
                raise errors.InvalidParamsError("this task belongs to another context")
            await job.answer(note)
            return job
        # The ids follow from the message, so any worker gives a message that comes again the same task.
        # Strangers may choose the same message id, so a new context also depends on the parts.
        conversation = message.context_id or _digest(self._kind, caller, note.id, note.parts)
        scope = _digest(self._kind, caller, conversation)
        task, name = scope + _digest(scope, note.id), f"a2a:{quote(caller, '@')}:{quote(conversation, '@')}"
        name = name if len(name) <= _NAME_MAX else f"{name[: _NAME_MAX - 33]}#{scope}"
        record = Record(task, conversation, f"{self._kind}/{name}", _text(_values(note)), [note])
        await self._client.call(self._keeper(caller, task), Open(record))
        job = await self._job(task, context)
        await job.start()
        return job

    @validate_request_params
    async def on_message_send(self, params: types.SendMessageRequest, context: ServerCallContext) -> types.Task:
        with _as_protocol_errors():
            job = await self._take(params, context)
            task = await job.show()
            if not params.configuration.return_immediately:
                async for event in job.follow(task):
                    if isinstance(event, types.TaskStatusUpdateEvent):
                        task = _task(job.record)
                        task.status.CopyFrom(event.status)
            return apply_history_length(task, params.configuration)

    @validate_request_params
    async def on_message_send_stream(
        self, params: types.SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event, None]:
        with _as_protocol_errors():
            job = await self._take(params, context)
            yield apply_history_length(task := await job.show(), params.configuration)
            async with aclosing(job.follow(task)) as events:
                async for event in events:
                    yield event

    @validate_request_params
    async def on_subscribe_to_task(
        self, params: types.SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event, None]:
        with _as_protocol_errors():
            job = await self._job(params.id, context)
            if job.record.state not in OPEN:
                raise errors.UnsupportedOperationError(f"this task is {job.record.state}: GetTask has its result")
            yield (task := await job.show())
            async with aclosing(job.follow(task, past_questions=True)) as events:
                async for event in events:
                    yield event

    @validate_request_params
    async def on_get_task(self, params: types.GetTaskRequest, context: ServerCallContext) -> types.Task:
        validate_history_length(params)
        with _as_protocol_errors():
            return apply_history_length(await (await self._job(params.id, context)).show(), params)

    @validate_request_params
    async def on_cancel_task(self, params: types.CancelTaskRequest, context: ServerCallContext) -> types.Task:
        with _as_protocol_errors():
            job = await self._job(params.id, context)
            if job.record.state in OPEN:
                await job.cancel()
            if job.record.state != "canceled":
                raise errors.TaskNotCancelableError(f"this task is {job.record.state}")
            return _task(job.record)

    @validate_request_params
    async def on_list_tasks(
        self, params: types.ListTasksRequest, context: ServerCallContext
    ) -> types.ListTasksResponse:
        validate_history_length(params)
        validate_page_size(size := params.page_size if params.HasField("page_size") else 50)
        if not (place := re.fullmatch(r"|(\d{1,12}\.\d{1,9})-([0-9a-f]{64})", params.page_token)):
            raise errors.InvalidParamsError("pageToken is not the nextPageToken of a page")
        before = (float(place[1]), place[2]) if place[0] else (math.inf, "")
        state = types.TaskState.Name(params.status).removeprefix("TASK_STATE_").lower() if params.status else ""
        # Without a caller and a context this is the keeper of no context, so strangers see no tasks of each other.
        caller, since = context.state["caller"], params.status_timestamp_after.ToMicroseconds() / 1e6
        keeper = self._keeper(caller, _digest(self._kind, caller, params.context_id))
        with _as_protocol_errors():
            questions = await self._client.questions() if state in {"working", "input_required"} else ()
            own = (each for each in questions if each.agent.startswith(f"{self._kind}/") and self._may_answer(each))
            asking = [each.input_token.removeprefix("a2a-") for each in own]
            find = Find(params.context_id, state, asking, since, before, size + 1)
            records, total = await self._client.call(keeper, find, answer=tuple[list[Record], int])
            page = types.ListTasksResponse(page_size=size, total_size=total)
            for record in records[:size]:
                task = await _Job(self._client, self._may_answer, keeper, record).show()
                page.tasks.append(apply_history_length(task, params))
            if len(records) > size:
                page.next_page_token = f"{records[size - 1].updated}-{records[size - 1].id}"
            return page

    async def _no_pushes(self, params: object, context: ServerCallContext) -> NoReturn:
        raise errors.PushNotificationNotSupportedError

    on_create_task_push_notification_config = on_get_task_push_notification_config = _no_pushes
    on_list_task_push_notification_configs = on_delete_task_push_notification_config = _no_pushes

    async def on_get_extended_agent_card(self, params: object, context: ServerCallContext) -> NoReturn:
        raise errors.UnsupportedOperationError("this agent has no extended card")
