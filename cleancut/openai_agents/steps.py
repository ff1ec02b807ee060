"""Records the SDK runner's model requests and tool calls as steps, and turns its approvals into questions.

The SDK has no hooks for these, and copying the user's agents would miss agents that guardrails and tools run. So some
of the runner's functions are patched. The patches apply only inside this adapter's runs, and inside the tools, nodes
and models of any adapter.
"""

# ruff: noqa: ANN401 - the SDK's own functions, with any arguments

from __future__ import annotations

import asyncio
import copy
import hashlib
import inspect
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

import agents
import msgspec
from openai.types.responses import Response

from cleancut import adapters
from cleancut.adapters import Line, Shown, ToolRules, current_transcript, in_turn
from cleancut.adapters.blocked import note_blocked
from cleancut.adapters.browser_tools import ask_browser
from cleancut.adapters.identity.scope import inherit, restore_changes
from cleancut.adapters.inputs import Input, Naming
from cleancut.adapters.limits import model_limit
from cleancut.adapters.models import can_stream, in_client
from cleancut.adapters.nested import nested_runs, own_transcript
from cleancut.adapters.origins import may_mean_no, raised_by
from cleancut.adapters.pinned import input_options
from cleancut.adapters.recorded_calls import progress_of
from cleancut.adapters.recording.shown import asked
from cleancut.adapters.recording.streams import metered
from cleancut.adapters.refusals import final_result, record_refusal, was_refused
from cleancut.adapters.results import ToolResult, finish_of, result_of, unchecked
from cleancut.adapters.resumable_tools import run_has_ended
from cleancut.adapters.tool_errors import note_exit_codes
from cleancut.adapters.tools import RUN_NAME, is_plain
from cleancut.adapters.transcript import RESULT_WITHHELD, decide_streaming, note_late_result_checks
from cleancut.adapters.turns import setting
from cleancut.adapters.unrecorded import check_plain_call, report_unrecorded
from cleancut.adapters.values import Changes, packed, packed_with_enums, stay_awake, unpacked
from cleancut.openai_agents import pinned
from cleancut.openai_agents.approvals import APPROVALS, caller_handles_approvals
from cleancut.openai_agents.items import call_of, dumped, events_of, reasoning_in, text_of, waits
from cleancut.openai_agents.offered_tools import describe_called, restore_called
from cleancut.openai_agents.pages import PageTool, is_editable, with_edits
from cleancut.openai_agents.tool_errors import text_for_error
from cleancut.openai_agents.tool_tasks import awaiting_step, note_tool_task
from participant import Rejected, current
from participant.agents.failures.retry_after import errors_in
from protocol.history.records import without_type

_SUPPORTED_TOOLS: Final = (
    agents.FunctionTool,
    agents.CustomTool,
    agents.ShellTool,
    agents.LocalShellTool,
    agents.ApplyPatchTool,
    # These run inside a model request, and repeating them changes none of the user's data.
    agents.WebSearchTool,
    agents.FileSearchTool,
    agents.CodeInterpreterTool,
    agents.ImageGenerationTool,
    agents.ToolSearchTool,
)
_NOT_APPROVED: Final = "Tool execution was not approved."
"""The SDK's own wording."""
_REASONING_DELTAS: Final = ("response.reasoning_summary_text.delta", "response.reasoning_text.delta")
_USAGE: Final = ("input_tokens", "output_tokens", "total_tokens", "input_tokens_details", "output_tokens_details")


@dataclass
class Run:
    """The adapter's state for one SDK run, or for the body of one of its tools."""

    rules: ToolRules
    declared_stream: bool | None = None
    """The program's ``stream=``."""
    stream: bool = False
    is_guarded: bool = False
    """It has hooks or a guardrail."""
    hooks: object = None
    """The program's ``hooks=``."""
    begun: bool = True
    """False if this object was prepared for the next run that starts."""
    top: bool = False
    """A handler started this run directly."""
    around: str = ""
    """Inside a tool: "step", or "agent" for an agent as a tool."""
    answers: list[tuple[list[dict[str, Any]], str]] = field(default_factory=list)
    """The items and text of each model response. The index is the response's id in the transcript."""
    open: dict[str, str] = field(default_factory=dict)
    """The tool name of each call that has no output yet, by call id."""
    shown: list[Shown] = field(default_factory=list)
    naming: Callable[..., Awaitable[str]] | None = None
    name: str = ""
    """The stable name of a nested run, which is set at its first request."""
    edits: dict[tuple[str, str], str] = field(default_factory=dict)
    """The arguments that a person has corrected, by call id and proposed arguments."""
    guarded: dict[str, tuple[str, ToolResult]] = field(default_factory=dict)
    """The text and the result of each call whose output a guardrail may still replace."""
    replacements: dict[tuple[str, str], str] = field(default_factory=dict)
    """What a guardrail of an earlier run has put in place of an output, by call id and this run's text."""

    def subject_of(self, call_id: str) -> str:
        """Identify a call of the last response. Some models restart their call ids in each response."""
        return f"{self.name}:{len(self.answers)}:{call_id}"

    def with_replacement(self, item: Any) -> Any:
        """Return an item as the model gets it. See `replacements`."""
        if not (isinstance(item, dict) and item.get("type") == "function_call_output"):
            return item
        replacement = self.replacements.get((item["call_id"], text_of(item)))
        return item if replacement is None else item | {"output": replacement}

    async def final_text(self, tool: str, item: dict[str, Any]) -> str:
        """Return the text that the model gets for an output item, and record it if it is a guardrail's."""
        call_id = item["call_id"]
        checked = text_of(item)
        if call_id not in self.guarded:
            return text_of(self.with_replacement(item))
        returned, result = self.guarded.pop(call_id)
        # A guardrail's replacement is always a text, so a list of parts is the tool's own.
        own_text = returned if isinstance(item.get("output"), str) else checked
        final = await final_result(self.subject_of(call_id), tool, returned=own_text, checked=checked)
        if final != checked:
            self.replacements[call_id, checked] = final
        if final == returned:
            current_transcript().show_result(call_id, result)
        return final

    async def record_outputs(self, items: Iterable[Any]) -> None:
        """Add the tool outputs among these items to the transcript."""
        for item in items:
            if isinstance(item, dict) and item.get("type", "").endswith("_output") and item.get("call_id") in self.open:
                tool = self.open.pop(item["call_id"])
                text = await self.final_text(tool, item)
                line = current_transcript().line_for("result", item["call_id"], tool, text)
                current_transcript().ended(item["call_id"], line.text)
                self.show(line)

    def update_streaming(self, first: agents.Agent[Any], config: agents.RunConfig) -> None:
        """Decide before each request, since a hand-built handoff shows its agent only when that takes over."""
        self.is_guarded |= bool(config.input_guardrails or config.output_guardrails) or any(
            map(_is_guarded, team(first))
        )
        self.stream = decide_streaming(declared=self.declared_stream, may_block=self.is_guarded)

    def take_back(self) -> None:
        """Retract this run's text, both for listeners and in the transcript."""
        for shown in self.shown:
            shown.take_back()
        for answer in current_transcript().entries:
            if isinstance(answer, adapters.Answer):
                answer.text = ""
                answer.reasoning = ""

    def show(self, line: Line) -> None:
        """Send a line to listeners, if streaming is enabled."""
        if self.stream:
            current().stream(line)


RUN: Final[ContextVar[Run | None]] = ContextVar("cleancut run of the OpenAI Agents SDK", default=None)


def _run() -> Run | None:
    run = RUN.get()
    return run if run is not None and in_turn() is not None else None


def team(first: agents.Agent[Any], *, tools: bool = False) -> list[agents.Agent[Any]]:
    """Return the agent and all agents reachable by handoffs. With `tools`, include agents that are used as tools."""
    members = [first]
    for agent in members:
        for target in map(pinned.agent_behind, [*agent.handoffs, *(agent.tools if tools else ())]):
            if target is not None and all(target is not member for member in members):
                members.append(target)
    return members


def check(members: list[agents.Agent[Any]], rules: ToolRules, options: dict[str, Any]) -> None:
    """Refuse what cannot be made durable."""
    for name in ("session", "conversation_id"):
        if options.get(name) is not None:
            raise agents.UserError(
                f"{name}= stores the conversation externally, where a replay writes twice and a rollback has no "
                "effect. Remove it, and keep the items in the agent's state"
            )
    for agent in members:
        if any(cls.__name__ == "SandboxAgent" for cls in type(agent).__mro__):
            raise agents.UserError(f"{agent.name!r} is a SandboxAgent, whose workspace cannot be saved in snapshots")
        for tool in agent.tools:
            if isinstance(tool, agents.HostedMCPTool):
                if rules.of(tool.name) != "repeat":
                    raise agents.UserError(
                        "HostedMCPTool acts inside a model request, which is repeated after a crash. If that is safe, "
                        f"declare cut_off={{{tool.name!r}: 'repeat'}}. Otherwise put the server into mcp_servers="
                    )
            elif not isinstance(tool, _SUPPORTED_TOOLS):
                raise agents.UserError(
                    f"Cleancut cannot record the calls of {type(tool).__name__} {tool.name!r}, so a crash would "
                    "repeat them. Use a function_tool instead"
                )


@contextmanager
def _run_scope(agent: agents.Agent[Any], run_input: Any, options: dict[str, Any]) -> Iterator[Run | None]:
    """Wrap a run and yield its state, or None if it is not recorded as steps."""
    outer = _run()
    rules = adapters.rules_around()
    inside = outer.around if outer else "step"
    run: Run | None = None
    if outer:
        run = Run(outer.rules) if outer.begun else outer
    elif rules:
        run = Run(rules)
    else:
        check_plain_call("Runner.run", "Use cleancut.openai_agents.run or run_streamed instead")
    if run is not None:
        run.begun, run.top = True, run is outer
        if options.get("hooks"):
            run.hooks = options["hooks"]
            run.is_guarded = True
            stay_awake()
        if inside == "step":
            main = run_input[-1:] if isinstance(run_input, list) else run_input
            run.naming = partial(
                Naming("run").name,
                main,
                agent.name,
                run_input,
                options.get("context"),
                given=Input(run_input, (agent, input_options(options, "context")), options.get("context")),
                settings=agent.instructions,
                agent=agent,
            )
        try:
            check(team(agent, tools=True), run.rules, options)
        except agents.UserError as error:
            # The SDK would only tell the model.
            report_unrecorded(f"the run of {agent.name!r} is not made of steps: {error}")
            if inside != "step":
                raise
            run = None
    with setting(RUN, run), own_transcript() if inside or run is outer else adapters.aside():
        yield run


async def _runner(original: Any, runner: Any, starting_agent: Any, input: Any, **options: Any) -> Any:  # noqa: A002
    agent = starting_agent
    run_input = input
    outer = RUN.get()
    declared = APPROVALS.get()
    # A declaration applies to this run, and not to the runs that its tools start.
    with _run_scope(agent, run_input, options) as run, setting(APPROVALS, None):
        if run is None:
            await run_has_ended(recorded=False)
        while True:
            try:
                with raised_by("hook"):
                    result = await original(runner, agent, run_input, **options)
            except Exception as error:
                if run is not None and _sees_results(options.get("hooks"), *(each.hooks for each in team(agent))):
                    _withhold_unread_results(run, error)
                if run is not None and not run.top:
                    _note_tripwire(run, error)
                raise
            if run is None:
                return result
            await run.record_outputs(dumped(item.raw_item) for item in result.new_items if run.open)
            if run.replacements:
                for item in result.new_items:
                    item.raw_item = run.with_replacement(item.raw_item)
            if not result.interruptions or (outer and outer.around == "agent") or caller_handles_approvals(declared):
                await run_has_ended()
                return result
            run_input = result.to_state()
            async with asyncio.TaskGroup() as group:
                answers = {call: group.create_task(_approval(run, call)) for call in result.interruptions}
            for call, answer in answers.items():
                if answer.result().approved:
                    run_input.approve(call)
                else:
                    current_transcript().declined(call.call_id or "")
                    run_input.reject(call, rejection_message=answer.result().reason or None)
            options.pop("context", None)  # the state has it, with the approvals


def _sees_results(*hooks: object) -> bool:
    """Whether one of these hooks of a run or an agent looks at the results of tools."""
    defaults = (agents.RunHooks.on_tool_end, agents.AgentHooks.on_tool_end)
    return any(getattr(type(each), "on_tool_end", defaults[0]) not in defaults for each in hooks)


def _withhold_unread_results(run: Run, error: Exception) -> None:
    """A hook may have ended the run because of a result that the model has not got yet."""
    is_limit = isinstance(error, agents.MaxTurnsExceeded)
    if not is_limit and any(isinstance(cause, Rejected) or may_mean_no(cause) for cause in errors_in(error)):
        for call_id in run.open:
            current_transcript().withhold_result(call_id)


def _note_tripwire(run: Run, error: Exception) -> None:
    """Hide from operators what a sub-agent's guardrail has blocked. Its error may never reach the conversation."""
    if isinstance(error, agents.OutputGuardrailTripwireTriggered):
        note_blocked()
    elif isinstance(error, agents.ToolOutputGuardrailTripwireTriggered):
        for call_id in run.guarded.keys() & run.open.keys():
            note_blocked(run.open[call_id])


def _streamed(original: Any, runner: Any, starting_agent: Any, input: Any, **options: Any) -> Any:  # noqa: A002
    with _run_scope(starting_agent, input, options):
        return original(runner, starting_agent, input, **options)


def _decoded(arguments: str) -> object:
    with suppress(ValueError):
        return json.loads(arguments)
    return arguments


async def _approval(run: Run, call: agents.ToolApprovalItem) -> adapters.Approval:
    if progress_of(call.name or "", call.call_id or "").finished_without_approval:
        return adapters.Approval(approved=True)
    arguments = _decoded(call.arguments or call_of(dumped(call.raw_item))[2])
    known = {"namespace": call.tool_namespace, "server_label": dumped(call.raw_item).get("server_label")}
    if call.tool_origin:
        known |= {key: name for key, name in call.tool_origin.to_json_dict().items() if key != "type"}
    metadata = {key: name for key, name in known.items() if name}
    call_id = call.call_id or ""
    editable = run.open.get(call_id) == call.name and is_editable(call)
    decision = await adapters.approval(call.name or "", call_id, arguments, metadata=metadata, editable=editable)
    current_transcript().note_approval()
    if decision.arguments is not None:
        run.edits[call_id, call.arguments or ""] = corrected = json.dumps(decision.arguments)
        if (entry := current_transcript().find(call_id)) is not None:
            entry.arguments = corrected
    return decision


class _Model:
    """A proxy for the model that runs one request as a step."""

    def __init__(self, model: agents.Model, agent: agents.Agent[Any], config: agents.RunConfig, run: Run) -> None:
        self._model = model
        self._agent = agent
        self._run = run
        self._live = False
        checked = agent.output_guardrails or config.output_guardrails
        # Text must not be streamed before an output guardrail has checked it, nor if it is a typed output's JSON.
        self._shown = run.stream and not checked and agent.output_type in (None, str)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    @contextmanager
    def _showing(self) -> Iterator[Callable[[str], None]]:
        with adapters.showing(self._agent.name) as shown:
            self._run.shown.append(shown)
            yield shown if self._shown else lambda _: None

    async def _streaming(self, given: dict[str, Any], events: list[Any]) -> tuple[Any, list[Any], Any]:
        with self._showing() as show:
            async for event in self._model.stream_response(**given):
                events.append(event)
                if event.type == "response.output_text.delta":
                    show(event.delta)
                elif event.type in _REASONING_DELTAS and isinstance(show, Shown):
                    show.think(event.delta)
            self._live = True
            end = next((event for event in reversed(events) if event.type == "response.completed"), None)
            if end is None:
                raise ConnectionError("the model's stream ended before the answer was complete")
        items = end.response.output or [event.item for event in events if event.type == "response.output_item.done"]
        return end.response.id, items, end.response.usage

    async def _step(
        self, request: Callable[[], Awaitable[tuple[Any, list[Any], Any]]], given: dict[str, Any]
    ) -> Response:
        run = self._run
        check([self._agent], run.rules, given)
        given["input"] = with_edits(given["input"], run.edits)
        if run.open and run.answers:
            await run.record_outputs(given["input"][-2 * len(run.answers[-1][0]) :])
        if run.replacements:
            given["input"] = [*map(run.with_replacement, given["input"])]

        async def recorded() -> Any:
            """Record only the fields that the runner reads. A full response repeats the instructions and tools."""
            with metered() as meter, in_client(self._model), nested_runs(run.rules):
                response_id, output, usage = await request()
            if usage:
                meter.report(
                    input_tokens=usage.input_tokens or 0,
                    output_tokens=usage.output_tokens or 0,
                    cached_tokens=getattr(usage.input_tokens_details, "cached_tokens", 0) or 0,
                    model=getattr(self._model, "model", ""),
                )
            used = usage and {name: dumped(getattr(usage, name, None)) for name in _USAGE}
            items = [*map(dumped, output)]
            record = {"id": response_id, "output": items, "usage": used, **describe_called(given, items)}
            if finish := finish_of(*meter.finish_reasons(), items and items[-1].get("status")):
                record["finish"] = finish
            return record

        if run.naming is not None:
            run.name = await run.naming()
            run.naming = None
        identity = run.name + ascii((self._agent.name, given["system_instructions"], given["input"][-1:]))
        # Name the lane (the task's identity on replay). The runner's task order changes if a deploy adds a tool.
        with current().lane(f"model of {self._agent.name}{run.name}"), awaiting_step():
            record = await adapters.model_step(
                recorded,
                about=hashlib.sha256(identity.encode()).hexdigest(),
                asked=asked(given),
                retry=None,
                **model_limit(given),
            )
        restore_called(given, record, self._agent)
        response = Response.construct(**record)
        items = record["output"]
        transcript = current_transcript()
        if self._shown and not self._live:
            with self._showing() as show:
                show(response.output_text)  # listeners have discarded the text of the earlier run
        calls = [(item, call_of(item)) for item in items if item["type"].endswith("_call")]
        # A text that nobody has seen joins the transcript only if the run accepts it.
        text = response.output_text if self._shown else ""
        transcript.answered(
            text,
            [call for _, call in calls],
            answer_id=str(len(run.answers)) if run.top else "",
            reasoning=reasoning_in(items) if self._shown else "",
            finish=record.get("finish", ""),
        )
        run.answers.append((items, response.output_text))
        for item, (call_id, tool, arguments) in calls:
            run.show(transcript.line_for("call", call_id, tool, arguments))
            if waits(item, items):
                run.open[call_id] = tool
            else:
                transcript.ended(call_id, item.get("status") or "completed")
        return response

    async def get_response(self, **given: Any) -> agents.ModelResponse:
        async def request() -> Any:
            events: list[Any] = []
            streams = self._shown and can_stream(self._model, "get_response", "stream_response")
            try:
                if streams and inspect.isasyncgenfunction(self._model.stream_response):
                    return await self._streaming(given, events)
            except NotImplementedError:
                if events:  # Otherwise it is a model that cannot stream.
                    raise
            answer = await self._model.get_response(**given)
            return answer.response_id, answer.output, answer.usage

        response = await self._step(request, given)
        usage = agents.Usage(requests=1, **{name: getattr(response.usage, name) for name in _USAGE if response.usage})
        return agents.ModelResponse(response.output, usage, response.id)

    async def stream_response(self, *arguments: Any, **settings: Any) -> AsyncIterator[Any]:
        names = ("system_instructions", "input", "model_settings", "tools", "output_schema", "handoffs", "tracing")
        given = dict(zip(names, arguments, strict=False)) | settings
        events = list[Any]()
        response = await self._step(partial(self._streaming, given, events), given)
        for event in events or events_of(response):
            yield event


def _get_model(original: Any, agent: Any, run_config: Any, *positional: Any, **keywords: Any) -> Any:
    model = original(agent, run_config, *positional, **keywords)
    run = _run()
    if run is None:
        return model
    if _has_hooks(agent, run_config):
        stay_awake()
    if run.top:
        run.update_streaming(agent, run_config)
        if _sees_results(run.hooks, agent.hooks):
            note_late_result_checks()
    return _Model(model, agent, run_config, run)


def _is_guarded(agent: agents.Agent[Any]) -> bool:
    """Whether an agent has hooks, or a guardrail of any kind."""
    if agent.hooks or agent.input_guardrails or agent.output_guardrails:
        return True
    return _has_tool_guardrails(agent)


def _has_tool_guardrails(agent: agents.Agent[Any]) -> bool:
    functions = (tool for tool in agent.tools if isinstance(tool, agents.FunctionTool))
    return any(tool.tool_input_guardrails or tool.tool_output_guardrails for tool in functions)


def _has_hooks(agent: agents.Agent[Any], config: agents.RunConfig) -> bool:
    """Whether an agent may have callbacks that count or act, which a replay would call a second time."""
    if agent.hooks or agent.input_guardrails or config.input_guardrails or _has_tool_guardrails(agent):
        return True
    # A Handoff does not show whether it has an `on_handoff`.
    return any(isinstance(handoff, agents.Handoff) for handoff in agent.handoffs)


@dataclass(frozen=True)
class Outcome:
    """The recorded result of a tool call that failed, changed the context or returned an enum."""

    output: bytes
    failed: bool
    changes: dict[str, bytes]
    """The tool's changes to the context, which a replay applies instead of calling the tool."""


def _output_of(outcome: Any) -> Any:
    if outcome.keys() != {"output", "failed", "changes"}:
        raise ValueError("the result is not an Outcome")
    return without_type(msgspec.msgpack.decode(outcome["output"]))


def _result_in(outcome: object) -> ToolResult:
    output = unpacked(outcome.output) if isinstance(outcome, Outcome) else outcome
    if isinstance(outcome, Outcome) and outcome.failed:
        return ToolResult(str(output), failed=True)
    return result_of(output)


async def _browser_call(tool: str, call_id: str, arguments: str) -> Any:
    with adapters.calling(call_id, tool, arguments) as call:
        answer = await ask_browser(tool, call_id, _decoded(arguments or "{}"))
    result = ToolResult(answer.error, failed=True) if answer.error else result_of(answer.output)
    call.result = result.text
    current_transcript().show_result(call_id, result)
    return pinned.InvocationResult(output=result.text, is_sdk_generated_error=result.failed)


async def _tool_step(
    run: Run, tool: Any, call_id: str, arguments: str, context: Any, invoke: Any, *, in_thread: bool = False
) -> tuple[Any, bool]:
    """Run `invoke` as a tool step. Both return the output, and whether it represents an error."""
    made = False

    async def recorded() -> Any:
        nonlocal made
        made = True
        watch = Changes(context)
        inherit(context, watch)
        with setting(RUN, Run(run.rules, around="step")):
            output, failed = await invoke()
        if isinstance(output, agents.ShellResult):
            note_exit_codes([command.exit_code for command in output.output])
        # The model receives `str(output)` anyway, so this fallback loses nothing.
        output = output if packed(output) else str(output)
        changes = watch.found()
        with_enums = packed_with_enums(output)
        if changes or failed or with_enums:
            return Outcome(with_enums or packed(output) or b"", failed, changes)
        return output

    rule = run.rules.of(tool.name, getattr(tool, "__wrapped__", None), hints=getattr(tool, "mcp_annotations", None))
    in_thread = in_thread or is_plain(getattr(tool, "__wrapped__", None))
    is_guarded = bool(getattr(tool, "tool_output_guardrails", None))

    def unknown(text: str) -> Outcome:
        return Outcome(packed(text) or b"", failed=True, changes={})

    def read(outcome: object) -> ToolResult | None:
        return unchecked(_result_in(outcome)) if is_guarded else _result_in(outcome)

    with adapters.calling(call_id, tool.name, arguments, read) as call, setting(RUN_NAME, run.name), awaiting_step():
        outcome = await adapters.tool_step(
            tool.name, call_id, arguments, recorded, cut_off=rule, unknown=unknown, rules=run.rules, in_thread=in_thread
        )
    output, failed = (unpacked(outcome.output), outcome.failed) if isinstance(outcome, Outcome) else (outcome, False)
    restore_changes(outcome.changes if isinstance(outcome, Outcome) else {}, context, replayed=not made)
    if is_guarded:
        run.guarded[call_id] = str(output), _result_in(outcome)
        call.result = RESULT_WITHHELD  # the tool has finished, even if its guardrail ends the run
    else:
        current_transcript().show_result(call_id, _result_in(outcome))
        call.result = str(output)  # until the runner has made its item
    return output, failed


async def _check_call(original: Any, *positional: Any, **keywords: Any) -> str | None:
    """Run a tool's input guardrails. Return what the model reads if they refuse the call, or did in an earlier run."""
    reply: str | None = await original(*positional, **keywords)
    if (run := _run()) is None:
        return reply
    note_tool_task()
    subject = run.subject_of(keywords["tool_context"].tool_call_id)
    if reply is not None:
        return await record_refusal(subject, reply)
    return await record_refusal(subject) if was_refused(subject) else None


async def _check_result(
    original: Any, *positional: Any, tool_output_guardrail_results: list[Any], **keywords: Any
) -> Any:
    """Run a tool's output guardrails, and record their replacement."""
    decisions: list[Any] = []  # the runner's list also has those of parallel calls
    try:
        checked = await original(*positional, tool_output_guardrail_results=decisions, **keywords)
    finally:
        tool_output_guardrail_results.extend(decisions)
    if (run := _run()) is None or not decisions:
        return checked
    behavior = decisions[-1].output.behavior
    if behavior["type"] == "reject_content":
        context = keywords["tool_context"]
        item = {"type": "function_call_output", "call_id": context.tool_call_id, "output": behavior["message"]}
        await run.final_text(context.tool_name, item)
    return checked


async def _function(original: Any, *positional: Any, **keywords: Any) -> Any:
    invoke = partial(original, *positional, **keywords)
    if (run := _run()) is None:
        return await invoke()
    function_tool = keywords["function_tool"]
    context = keywords["context"]
    arguments = keywords["arguments"]
    if isinstance(function_tool, PageTool):
        return await _browser_call(function_tool.name, context.tool_call_id, arguments)
    if corrected := run.edits.get((context.tool_call_id, arguments)):
        arguments = context.tool_arguments = corrected
        invoke = partial(invoke, arguments=corrected)

    async def pair() -> tuple[Any, bool]:
        ctx = current()
        try:
            return (result := await invoke()).output, result.is_sdk_generated_error
        except asyncio.CancelledError as error:
            # If the tool has run steps, the cancellation most likely came from one of them.
            own = not (ctx.calls or ctx.cancelled or cast("Any", asyncio.current_task()).cancelling())
            if not own:
                raise
            text = await pinned.format_failure(function_tool=function_tool, context=context, error=error)
            if text is None:
                raise
            return text, True

    call_id = context.tool_call_id
    if not pinned.is_agent_tool(function_tool):
        if progress_of(function_tool.name, call_id).depends_on_answer:
            decision = await adapters.approval(function_tool.name, call_id, _decoded(arguments))
            if not decision.approved:
                current_transcript().declined(call_id)
                return pinned.InvocationResult(output=decision.reason or _NOT_APPROVED, is_sdk_generated_error=True)
        output, failed = await _tool_step(run, function_tool, call_id, arguments, context.context, pair)
        return pinned.InvocationResult(output=output, is_sdk_generated_error=failed)
    # An agent tool is not a step, since it returns early for an approval and is called again. Its own calls are steps.
    inside = setting(RUN, Run(run.rules, around="agent"))
    with adapters.calling(call_id, function_tool.name, arguments) as call, current().lane(call_id), inside:
        result = await invoke()
        call.begun = False
    if result.output is None:
        return result
    if function_tool.tool_output_guardrails:
        run.guarded[call_id] = str(result.output), result_of(result.output)
        call.result = RESULT_WITHHELD
    else:
        call.result = str(result.output)
    return result


async def _cancelled(original: Any, *positional: Any, **given: Any) -> Any:
    """Keep the runner from reporting a cancellation to the model. One that escapes a step must end the run."""
    return None if RUN.get() else await original(*positional, **given)


async def _tool_error(original: Any, **given: Any) -> str | None:
    """The SDK calls this inside a tool that has raised an error."""
    run = _run()
    is_recorded = run is not None and bool(run.around)
    return await text_for_error(original, current_transcript() if is_recorded else None, **given)


async def _native(field: str, original: Any, *, call: Any, **rest: Any) -> Any:
    """Runs a shell, patch or custom tool. Its approval and its hooks stay outside of the step."""
    if (run := _run()) is None:
        return await original(call=call, **rest)
    call, tool = copy.copy(call), copy.copy(getattr(call, field))
    call_id, _, arguments = call_of(dumped(call.tool_call))

    async def step(function: Any, *given: Any) -> Any:
        async def invoke() -> tuple[Any, bool]:
            try:
                if inspect.iscoroutinefunction(function):
                    result = function(*given)
                else:
                    result = await asyncio.to_thread(function, *given)
                return await result if inspect.isawaitable(result) else result, False
            except Exception as error:
                if isinstance(tool, agents.LocalShellTool):
                    raise  # it ends the run
                return pinned.format_shell_error(error), True

        output, failed = await _tool_step(
            run, tool, call_id, arguments, rest["context_wrapper"].context, invoke, in_thread=is_plain(function)
        )
        if failed and not isinstance(tool, agents.LocalShellTool):
            raise RuntimeError(output)
        return output

    if isinstance(tool, agents.ApplyPatchTool):
        editor = tool.editor
        names = ("create_file", "update_file", "delete_file")
        tool.editor = SimpleNamespace(**{name: partial(step, getattr(editor, name, None)) for name in names})
    elif function := getattr(tool, name := "on_invoke_tool" if isinstance(tool, agents.CustomTool) else "executor"):
        setattr(tool, name, partial(step, function))
    setattr(call, field, tool)
    return await original(call=call, **rest)


adapters.show_results("tool ", _output_of)
pinned.install(
    run=_runner,
    run_streamed=_streamed,
    get_model=_get_model,
    function_tool=_function,
    check_call=_check_call,
    check_result=_check_result,
    tool_failure=_cancelled,
    tool_error=_tool_error,
    built_in_tool=_native,
)
