"""Runs pydantic-ai's durable operations as steps: model requests, tool calls, and the operations of capabilities."""

# ruff: noqa: ANN401 - the dependencies and tool results of any agent

from __future__ import annotations

import functools
import re
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from anyio.to_thread import current_default_thread_limiter
from pydantic_ai import (
    AbstractToolset,
    ApprovalRequired,
    ModelResponse,
    RunContext,
    RunUsage,
    ToolCallPart,
    ToolDefinition,
    durable_exec,
    messages,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from cleancut.adapters import (
    Shown,
    ToolRules,
    aside,
    in_turn,
    model_step,
    rules_around,
    show_results,
    showing,
    tool_step,
)
from cleancut.adapters.identity.scope import inherit, restore_changes
from cleancut.adapters.inputs import Input, identify_request, stay_awake_in_step
from cleancut.adapters.limits import model_limit
from cleancut.adapters.models import in_client
from cleancut.adapters.nested import nested_runs
from cleancut.adapters.origins import raised_by
from cleancut.adapters.patches import patch
from cleancut.adapters.pinned import input_options
from cleancut.adapters.recorded_calls import progress_of, records_ahead
from cleancut.adapters.recording.streams import Meter, complete_streams, metered
from cleancut.adapters.tools import RUN_NAME, is_plain, runs_in_steps
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes, is_plain_but_for_enums, packed_with_enums, unpacked
from cleancut.pydantic_ai import offered_tools, pinned
from cleancut.pydantic_ai.capability_state import watching_state
from participant import current
from participant.effects.entries import Kind

_JSON: Final = durable_exec.JSON_CODEC
_WITH_ENUMS: Final = "cleancut_with_enums"


@dataclass
class Run:
    """One run of an agent."""

    ctx: RunContext[Any]
    rules: ToolRules
    streams: bool
    as_steps: Callable[[AbstractToolset[Any]], AbstractToolset[Any]]
    """Makes the calls of a toolset steps."""
    invalid_calls: dict[str, str] = field(default_factory=dict)
    """By `place`: why today's tool refuses the arguments of a call that an earlier run has started."""
    refused_calls: set[str] = field(default_factory=set)
    """The `place` of each call that an earlier run passed without starting it, and whose tool has changed since."""
    allowed_calls: set[str] = field(default_factory=set)
    """The `place` of each call that the program's hooks have let start."""
    recorded_refusals: set[str] = field(default_factory=set)
    """The `place` of each call whose refusal this run has recorded or replayed."""
    unchecked_results: dict[str, str] = field(default_factory=dict)
    """By `place`: the text that a tool has returned, if a hook may replace it."""
    unchecked_answer: str = ""
    """The text of the last response, before the program's hooks."""
    inner_runs: Iterator[int] = field(default_factory=count)
    shown: Shown | None = None
    """The streamed text of a response that the run has not accepted yet."""


RUN: Final[ContextVar[Run | None]] = ContextVar("run", default=None)
"""The current run, or None inside a step."""
CALL: Final[ContextVar[tuple[ToolCallPart, ToolDefinition, ToolRules]]] = ContextVar("call")
"""The tool call as the model made it. Validation may add defaults that vary between runs, and names may be prefixed."""
SHARED: Final[ContextVar[tuple[object] | None]] = ContextVar("shared", default=None)
"""Inside a kind: the ``deps`` shared by its conversations. The tuple tells a kind without any from no kind."""
USED: Final[ContextVar[tuple[tuple[RunUsage, RunUsage], ...]]] = ContextVar("used", default=())
"""For each enclosing tool call: its run's usage, and the amount that nested runs have added to it."""
REQUEST: Final[ContextVar[_Request | None]] = ContextVar("request", default=None)


def place(run: RunContext[Any], call: ToolCallPart) -> str:
    """Return a unique id for a tool call. Some models restart their call ids in each response."""
    return f"{run.run_id}:{run.run_step}:{call.tool_call_id}"


def count_for_tools(run: RunContext[Any], more: RunUsage) -> None:
    """A finished tool does not run again, so its step records what its agents have added to a shared ``usage``."""
    for shared, added in USED.get():
        if shared is run.usage:
            added.incr(more)


@dataclass
class _Request:
    """One model request. The run still asks for a complete response, so that its fallbacks and retries are unaffected.

    Only the innermost models, which call a provider, are switched to streaming.
    """

    run: Run
    streamed: bool
    models: list[Model] = field(default_factory=list)
    tries: Iterator[int] = field(default_factory=count)

    def reach(self, model: Model) -> None:
        """Find the innermost models."""
        if isinstance(model, WrapperModel | FallbackModel):
            for inner in model.models if isinstance(model, FallbackModel) else [model.wrapped]:
                self.reach(inner)
        elif not self.streamed:
            self.models.append(model)
            classes = [cls for cls in type(model).__mro__ if "request" in vars(cls) and cls is not Model]
            _wrap_request(next((cls for cls in classes if "request_stream" in vars(cls)), classes[0]))

    async def show(self, _: object, events: AsyncIterable[Any]) -> None:
        """Stream the text, after retracting that of an earlier response that the run did not accept."""
        run = self.run
        if run.shown is not None:
            run.shown.take_back()
        with showing((run.ctx.agent and run.ctx.agent.name) or "") as run.shown:
            async for event in events:
                if isinstance(event, messages.PartStartEvent) and isinstance(event.part, messages.TextPart):
                    run.shown(event.part.content)
                elif isinstance(event, messages.PartDeltaEvent) and isinstance(event.delta, messages.TextPartDelta):
                    run.shown(event.delta.content_delta)
                elif isinstance(event, messages.PartStartEvent) and isinstance(event.part, messages.ThinkingPart):
                    run.shown.think(event.part.content)
                elif isinstance(event, messages.PartDeltaEvent) and isinstance(event.delta, messages.ThinkingPartDelta):
                    run.shown.think(event.delta.content_delta or "")

    async def ask(self, model: Model, original: Callable[..., Any], given: tuple[Any, ...], named: Any) -> Any:
        """Send the request. Each model of a `FallbackModel` gets its own step, so a crash repeats only the last."""

        async def answer() -> Any:
            stream = None
            streamer = getattr(model, "stream_function", model)
            with in_client(streamer):
                if self.run.streams and pinned.overrides_response_reader(model):
                    response = await original(model, *given, **named)
                    await self.show(None, _events_of(response))
                    return response
                try:
                    if self.run.streams and streamer:
                        async with model.request_stream(*given, **named) as stream:
                            await self.show(None, stream)
                        return stream.get()
                except NotImplementedError:
                    if stream is not None:  # Otherwise it is a model that cannot stream.
                        raise
                return await original(model, *given, **named)

        with setting(REQUEST, None):
            return await (
                answer()
                if len(self.models) == 1
                else _answer_step(answer, about=next(self.tries), **model_limit(given[:1]))
            )


async def _events_of(response: ModelResponse) -> AsyncIterable[Any]:
    for index, part in enumerate(response.parts):
        yield messages.PartStartEvent(index=index, part=part)


async def _answer_step(answer: Callable[[], Awaitable[ModelResponse]], **settings: Any) -> Any:
    async def recorded() -> Any:
        return _JSON.dump(ModelResponse, await answer())

    return _JSON.load(ModelResponse, await model_step(recorded, retry=None, **settings))


@functools.cache
def _wrap_request(cls: Any) -> None:
    """Patch a model class. pydantic-ai has no hook below model wrappers, and copying them would lose their state."""
    patch(cls, "request", _request)


async def _request(original: Callable[..., Any], model: Model, *given: Any, **named: Any) -> Any:
    if (active := REQUEST.get()) is None or all(model is not inner for inner in active.models):
        return await original(model, *given, **named)
    return await active.ask(model, original, given, named)


class _Direct(WrapperModel):
    """The model of a request through ``pydantic_ai.direct``."""

    async def request(self, *given: Any, **named: Any) -> Any:
        async def answer() -> ModelResponse:
            with metered() as meter:
                return _report(meter, await self.wrapped.request(*given, **named))

        sent = given[0] if given else named["messages"]
        stay_awake_in_step()
        options = given[1:], input_options(named, "messages")
        about = identify_request(Input(sent, (self.wrapped, options)), lambda: (sent[-1:], self.model_name, sent))
        return await _answer_step(answer, about=about, asked=_asked(sent))


def _prepare_direct(original: Callable[..., Model], *arguments: Any, **keywords: Any) -> Model:
    model = original(*arguments, **keywords)
    return _Direct(model) if rules_around() or (RUN.get() and in_turn()) else model


pinned.wrap_direct_model(_prepare_direct)
pinned.watch_tool_errors()


def _asked(sent: Sequence[messages.ModelMessage]) -> str:
    """Return the text of a request's last message. A file is shown as its class name."""
    contents = [getattr(part, "content", "") for last in sent[-1:] for part in last.parts]
    pieces = (piece for content in contents for piece in (content if isinstance(content, list) else [content]))
    return "\n".join(
        f"[{type(piece).__name__}]" if hasattr(piece, "vendor_metadata") else str(piece) for piece in pieces
    )


def _report(meter: Meter, answer: ModelResponse) -> ModelResponse:
    used = answer.usage
    meter.report(
        input_tokens=used.input_tokens,
        output_tokens=used.output_tokens,
        cached_tokens=used.cache_read_tokens,
        model=answer.model_name or "",
    )
    return answer


async def _step(operation: Any, params: Any, *, config: object = None) -> Any:
    operation_id = operation.operation_id
    run = RUN.get()
    ctx: RunContext[Any] = getattr(params, "ctx", None) or params.run_context
    request = (
        _Request(run, operation_id.streaming) if run and isinstance(operation_id, durable_exec.ModelRequestId) else None
    )

    async def body() -> Any:
        # A request that the program itself streams does not go through `_Request.ask`.
        checked = complete_streams(raise_ignored_errors=False) if request and request.streamed else nullcontext()
        measured = metered() if operation.config_role == "model" else nullcontext(Meter())
        with (
            durable_exec.durable_unit_scope(),
            setting(RUN, None),
            setting(REQUEST, request),
            checked,
            measured as meter,
        ):
            result = await operation.handler(params)
        answer = getattr(result, "response", result)
        if operation.config_role == "model" and isinstance(answer, ModelResponse):
            _report(meter, answer)
        record = operation.result_codec.dump(result)
        if isinstance(operation_id, durable_exec.ToolsetCallToolId):
            record |= _enums_in(getattr(result, "result", None))
        if request is not None and (definitions := offered_tools.definitions_for(ctx, answer)):
            record[offered_tools.RECORD_KEY] = definitions
        return record

    async def of_a_model() -> Any:
        with nested_runs(run.rules if run else ToolRules()):
            return await body()

    async def of_the_program() -> Any:
        """Run user code. A crash repeats it, so the agents that it runs must be recorded as steps."""
        with runs_in_steps(run.rules if run else rules_around() or ToolRules()), aside(), raised_by("hook"):
            return await body()

    if isinstance(operation_id, durable_exec.ToolsetCallToolId):
        return _with_enums(operation.result_codec, await _tool(run, params, body))
    # Neither the prompt nor the model's name identifies the step, so a deploy may change both.
    name = "model" if operation.config_role == "model" else getattr(operation_id, "operation", "check of arguments")
    capability = re.sub(rf"{pinned.UNNAMED}\d{{9,}}$", "", getattr(operation_id, "capability_id", ""))
    about = [ctx.run_id, ctx.run_step, ctx.tool_call_id, capability]
    work = of_a_model if operation.config_role == "model" else of_the_program
    limit = model_limit(getattr(params, "messages", ())) if operation.config_role == "model" else {}
    with current().lane(repr(about)):  # pydantic-ai need not start the same tasks in each run.
        record = await model_step(
            work, about=about, asked=_asked(getattr(params, "messages", ())), name=name, retry=None, **limit
        )
    if request is None:
        return operation.result_codec.load(record)
    definitions = record.pop(offered_tools.RECORD_KEY, {})
    # The record may be that of a streamed request, which has the answer inside it.
    result = operation.result_codec.load(record if request.streamed else record.get("response", record))
    answer = getattr(result, "response", result)
    count_for_tools(ctx, RunUsage(requests=1) + answer.usage)
    if answer.state == "suspended":
        request.run.shown = None  # the next request continues this response
    await _restore_tools(request.run, ctx, answer, definitions)
    return result


async def _restore_tools(
    run: Run, ctx: RunContext[Any], response: ModelResponse, recorded: offered_tools.Definitions
) -> None:
    """Let the run handle a response's calls with the definitions that its request had."""
    for name, offered in offered_tools.definitions_for(ctx, response).items():
        if name in recorded and recorded[name] == offered:
            continue
        call_ids = [place(ctx, call) for call in response.tool_calls if call.tool_name == name]
        progress = {call_id: progress_of(name, call_id) for call_id in call_ids}
        if name in recorded:
            await offered_tools.restore(ctx, name, recorded[name], run.as_steps)
        elif offered is None and any(call.has_record for call in progress.values()):
            await offered_tools.restore(ctx, name, offered_tools.UNRECORDED, run.as_steps)
        else:
            continue
        # The model has corrected a call with invalid arguments in a later response. Both must not run.
        next_request = [ctx.run_id, ctx.run_step + 1, None, ""]
        if records_ahead(Kind.STEP, "model", repr(next_request)):
            run.refused_calls.update(call_id for call_id, call in progress.items() if not call.has_record)


@contextmanager
def _thread_for(function: object) -> Iterator[None]:
    """A plain tool has reserved a thread before its claim, so it must not queue again for one of anyio's 40."""
    if not is_plain(function):
        yield
        return
    limiter = current_default_thread_limiter()
    limiter.total_tokens += 1
    try:
        yield
    finally:
        limiter.total_tokens -= 1


async def _tool(run: Run | None, params: Any, body: Callable[[], Awaitable[Any]]) -> Any:
    """Run a tool call as a step. On replay, apply its recorded changes to ``deps`` and ``usage``."""
    call, definition, rules = CALL.get()
    ctx = params.ctx
    if not ctx.tool_call_approved and progress_of(call.tool_name, place(ctx, call)).depends_on_answer:
        raise ApprovalRequired
    ran = False
    (shared,) = SHARED.get() or (None,)
    # A replay must not write old values into shared deps.
    own = None if ctx.deps is shared else ctx.deps

    async def recorded() -> Any:
        nonlocal ran
        ran = True
        if run is not None and (reason := run.invalid_calls.get(place(ctx, call))):
            return [{"kind": "model_retry", "message": reason}, {}]
        watch = Changes(ctx.deps, "deps", shared=own is None)
        inherit(ctx.deps, None if own is None else watch)
        added = RunUsage()
        try:
            with (
                setting(USED, (*USED.get(), (ctx.usage, added))),
                _thread_for(function),
                watching_state([ctx.root_capability]),
            ):
                result = await body()
        except Exception as error:
            vars(error)["cleancut_changes"] = {} if own is None else watch.found()  # a hook may recover from it
            raise
        changes = {} if own is None else watch.found()
        if own is None:
            watch.report_shared(f"tool {call.tool_name}", "deps")
        used = {"usage_delta": _JSON.dump(RunUsage, added)} if added.requests else {}
        return [result | used, changes]

    schema = getattr(getattr(params, "tool", None), "call_func", None)
    function = getattr(getattr(schema, "__self__", None), "function", None)
    if function is offered_tools.missing_tool:
        function = None  # the stand-in is harmless, but the interrupted call may not have been
    rule = rules.of(call.tool_name, function, hints=pinned.hints_of(definition))
    try:
        with setting(RUN_NAME, ctx.run_id or ""):
            outcome = await tool_step(
                call.tool_name,
                place(ctx, call),
                call.args_as_dict(),
                recorded,
                cut_off=rule,
                unknown=lambda text: [{"kind": "tool_return", "result": text}, {}],
                rules=rules,
                in_thread=is_plain(function),
            )
    except Exception as error:
        restore_changes(vars(error).get("cleancut_changes", {}), own, replayed=not ran)
        raise
    match outcome:
        case [{"kind": str()} as result, dict(changes)]:
            restore_changes(changes, own, replayed=not ran)
            if not ran and "usage_delta" in result:
                ctx.usage.incr(added := _JSON.load(RunUsage, result["usage_delta"]))
                count_for_tools(ctx, added)
            return result
        case _:
            return {"kind": "tool_return", "result": outcome}  # An operator settled the step, or a test faked it.


def _enums_in(returned: object) -> dict[str, bytes]:
    """Keep a tool's enums for its hooks. A record stays in the framework's JSON form, which hides its secrets."""
    data = packed_with_enums(returned) if is_plain_but_for_enums(returned) else None
    return {} if data is None else {_WITH_ENUMS: data}


def _with_enums(codec: Any, record: dict[str, Any]) -> Any:
    result = codec.load({key: part for key, part in record.items() if key != _WITH_ENUMS})
    if _WITH_ENUMS in record:
        with suppress(ValueError):  # a deploy has removed the class or the member
            result.result = unpacked(record[_WITH_ENUMS])
    return result


def _result_of(outcome: Any) -> Any:
    match outcome:
        case [{"kind": str(kind)} as result, dict()]:
            return result["result"] if kind == "tool_return" else result
        case _:
            raise ValueError("the result is not from a pydantic-ai tool")


show_results("tool ", _result_of)


class Steps(durable_exec.DurableOperationBackend[Any]):
    """Implements pydantic-ai's backend interface for durable engines."""

    def bind(self, operation: Any) -> Any:
        """The operation as a step."""
        step: Any = functools.partial(_step, operation)
        step.operation = operation
        return step

    def config_for_tool(self, operation: object, *, tool: object, tool_name: str) -> Any:
        """Return an empty config, since there are no per-tool options."""
        return {}

    def registrations(self) -> Sequence[Callable[..., object]]:
        """Return nothing, since steps need no registration."""
        return ()
