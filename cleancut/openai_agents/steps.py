"""Makes the runner's model requests and tool calls steps.

The SDK has no hook around either, and copies of the user's agents would miss those that guardrails and tools run. So three
of the runner's own functions are wrapped. They do what they did before, except below `conversation.run`.
"""

# ruff: noqa: ANN401, SLF001 - the SDK's own functions, with any arguments

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import Any, Final

import agents
import msgspec
from agents.tool import _FunctionToolInvocationResult
from openai.types.responses import Response, ResponseCompletedEvent

from cleancut.adapters import UNKNOWN, Line, ToolRules, in_turn, model_step, show_results, tool_step
from cleancut.adapters.values import Changes, packed, unpacked
from participant import current, report_usage
from participant.state.warn_once import warn_once
from protocol.history.records import without_type

_HOSTED: Final = (agents.WebSearchTool, agents.FileSearchTool, agents.CodeInterpreterTool, agents.ImageGenerationTool, agents.ToolSearchTool)  # fmt: skip
"""They run inside a model request, and change nothing of the user's if that is made again."""
_USAGE: Final = ("input_tokens", "output_tokens", "total_tokens", "input_tokens_details", "output_tokens_details")


@dataclass(frozen=True)
class Run:
    """What `conversation.run` tells the wrapped functions."""

    rules: ToolRules
    shown: bool = True
    """False below a tool: what happens there is no part of the conversation."""
    calls: dict[str, tuple[Line, Line]] = field(default_factory=dict)
    """The tool calls that have begun, by their ids, each with its result so far."""


RUN: Final[ContextVar[Run | None]] = ContextVar("cleancut run of the OpenAI Agents SDK", default=None)


def _run() -> Run | None:
    run = RUN.get()
    return run if run is not None and in_turn() is not None else None


def refused(text: str) -> agents.UserError:
    """The error for what cannot be made durable. The log has it, too: below a tool, the SDK would only tell the model."""
    if _run() is not None:
        warn_once(text)
    return agents.UserError(text)


def check_tools(tools: Iterable[Any], rules: ToolRules) -> None:
    """Refuse tools whose effects cannot be recorded."""
    for tool in tools:
        if isinstance(tool, agents.HostedMCPTool):
            if rules.of(tool.name) != "repeat":
                raise refused(
                    "HostedMCPTool acts inside a model request, which is made again after a crash. If that does no harm, "
                    f"say cut_off={{{tool.name!r}: 'repeat'}}. Otherwise put the server into mcp_servers="
                )
        elif not isinstance(tool, (agents.FunctionTool, *_HOSTED)):
            raise refused(
                f"Cleancut cannot record the calls of {type(tool).__name__} {tool.name!r}, so a crash would have them "
                "made twice. Do the same in a function_tool"
            )


def _dumped(value: Any) -> Any:
    return value.model_dump(mode="json", by_alias=True, exclude_unset=True) if hasattr(value, "model_dump") else value


def _record(response_id: str | None, output: list[Any], usage: Any) -> dict[str, Any]:
    """Only what the runner reads. A whole response repeats the instructions and all tools."""
    if usage:
        report_usage(input_tokens=usage.input_tokens or 0, output_tokens=usage.output_tokens or 0)
    used = usage and {name: _dumped(getattr(usage, name, None)) for name in _USAGE}
    return {"id": response_id, "output": [_dumped(item) for item in output], "usage": used}


async def _gone(_context: Any, _arguments: str) -> str:
    return "This tool does not exist any more."


class _Model:
    """Stands for the model of one request."""

    def __init__(self, model: agents.Model, agent: agents.Agent[Any], config: agents.RunConfig, run: Run) -> None:
        self._model, self._agent, self._run = model, agent, run
        checked = agent.output_guardrails or config.output_guardrails
        # Words must not get past a guardrail that has yet to see them, and the JSON of a typed output is no words.
        self._shown = run.shown and not checked and agent.output_type in (None, str)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    async def _step(self, request: Callable[[], Awaitable[Any]], given: Mapping[str, Any]) -> Response:
        check_tools(given["tools"], self._run.rules)
        if given.get("conversation_id"):
            raise refused(
                "conversation_id= keeps the conversation at OpenAI, where a request that is made again counts twice and "
                "no rollback reaches. Leave it out, and keep the items in the agent's state"
            )
        offered = {tool.name for tool in given["tools"]}

        async def recorded() -> Any:
            record = await request()
            calls = (item["name"] for item in record["output"] if item.get("type") == "function_call")
            return record | {"called": sorted(offered.intersection(calls))}

        which = ascii((self._agent.name, given["system_instructions"], given["input"][-1:]))
        # The runner numbers its tasks by the tools that there are, so a deploy would move an unnamed lane.
        with current().lane(f"model of {self._agent.name}"):
            record = await model_step(recorded, about=hashlib.sha256(which.encode()).hexdigest())
        # The runner looks the answer's calls up in this list. A call of a tool that a deploy has taken away may have a result.
        given["tools"].extend(
            agents.FunctionTool(name, "", {}, _gone) for name in record["called"] if name not in offered
        )
        return Response.construct(**record)

    async def get_response(self, **given: Any) -> agents.ModelResponse:
        async def request() -> Any:
            answer = await self._model.get_response(**given)
            return _record(answer.response_id, answer.output, answer.usage)

        response = await self._step(request, given)
        usage = agents.Usage(requests=1, **{name: getattr(response.usage, name) for name in _USAGE if response.usage})
        return agents.ModelResponse(response.output, usage, response.id)

    async def stream_response(self, *arguments: Any, **settings: Any) -> AsyncIterator[Any]:
        events: list[Any] = []

        async def request() -> Any:
            events.clear()
            async for event in self._model.stream_response(*arguments, **settings):
                events.append(event)
                if self._shown and event.type == "response.output_text.delta":
                    current().stream(event.delta)
            ends = [event for event in events if event.type in {"response.completed", "response.incomplete", "response.failed"}]  # fmt: skip
            if not ends:
                raise ConnectionError("the model's stream has ended before its answer was whole")
            if ends[-1].type != "response.completed":
                raise agents.ModelBehaviorError(f"the model's stream has ended with {ends[-1].type}")
            whole, items = ends[-1].response, [each.item for each in events if each.type == "response.output_item.done"]
            return _record(whole.id, whole.output or items, whole.usage)

        names = ("system_instructions", "input", "model_settings", "tools")
        response = await self._step(request, dict(zip(names, arguments, strict=False)) | settings)
        if self._shown and not events and response.output_text:
            current().stream(response.output_text)  # the listeners were told to forget the words of the earlier run
        for event in events:
            if event.type != "response.completed":
                yield event
        yield ResponseCompletedEvent.construct(
            type="response.completed", sequence_number=len(events), response=response
        )


@dataclass(frozen=True)
class Outcome:
    """The recorded end of a tool call, where there is more to it than its output."""

    output: bytes
    failed: bool
    changes: dict[str, bytes]
    """To the context. A call that has its end is not made again, so they are made from here."""


def _output_of(outcome: Any) -> Any:
    if outcome.keys() != {"output", "failed", "changes"}:
        raise ValueError("it is no Outcome")
    return without_type(msgspec.msgpack.decode(outcome["output"]))


show_results("tool ", _output_of)


def _get_model(original: Any) -> Any:
    def get_model(agent: Any, run_config: Any) -> Any:
        model, run = original(agent, run_config), _run()
        return model if run is None else _Model(model, agent, run_config, run)

    return get_model


def _invoke_tool(original: Any) -> Any:
    async def invoke_tool(*, function_tool: Any, context: Any, arguments: str) -> Any:
        if (run := _run()) is None:
            return await original(function_tool=function_tool, context=context, arguments=arguments)
        name, call_id, made = function_tool.name, context.tool_call_id, False

        async def invoke() -> Any:
            RUN.set(replace(run, shown=False))  # each call has a task of its own
            return await original(function_tool=function_tool, context=context, arguments=arguments)

        async def recorded() -> Any:
            nonlocal made
            made, watch = True, Changes(context.context)
            result = await invoke()
            # The model gets `str` of an output, so nothing is lost to it.
            output = result.output if packed(result.output) else str(result.output)
            changes, failed = watch.found(), result.is_sdk_generated_error
            return Outcome(packed(output) or b"", failed, changes) if changes or failed else output

        if run.shown and call_id not in run.calls:
            run.calls[call_id] = Line("call", arguments, name), Line("result", UNKNOWN, name)
        if function_tool._is_agent_tool:
            # No step: it returns early for an approval, and is then called again. Its own requests and calls are steps.
            with current().lane(call_id):
                result = await invoke()
        else:
            cut_off = run.rules.of(name, getattr(function_tool, "__wrapped__", None))
            unknown = Outcome(packed(UNKNOWN) or b"", failed=True, changes={})
            end = await tool_step(name, call_id, arguments, recorded, cut_off=cut_off, unknown=unknown)
            if isinstance(end, Outcome):
                Changes.apply({} if made else end.changes, context.context)
                result = _FunctionToolInvocationResult(unpacked(end.output), end.failed)
            else:
                result = _FunctionToolInvocationResult(end)
        waits = function_tool._is_agent_tool and result.output is None
        if run.shown and not waits and not function_tool.tool_output_guardrails:
            run.calls[call_id] = run.calls[call_id][0], Line("result", str(result.output), name)
        return result

    return invoke_tool


def _prepare_input(original: Any) -> Any:
    async def prepare_input(given: Any, session: Any, *more: Any, **settings: Any) -> Any:
        if session is not None and _run() is not None:
            raise refused(
                f"session= keeps the conversation in a {type(session).__name__}, where a turn that runs again writes "
                "twice and no rollback reaches. Leave it out, and keep the items in the agent's state"
            )
        return await original(given, session, *more, **settings)

    return prepare_input


for _path, _name, _wrap in (
    ("agents.run_internal.run_loop", "get_model", _get_model),
    ("agents.run_internal.tool_execution", "_invoke_function_tool_with_metadata", _invoke_tool),
    ("agents.run_internal.run_loop", "prepare_input_with_session", _prepare_input),
    ("agents.run", "prepare_input_with_session", _prepare_input),
):
    setattr(import_module(_path), _name, _wrap(getattr(import_module(_path), _name)))
