"""Runs a call of a LangChain tool as a step."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from langchain_core.messages import ToolMessage
from langchain_core.runnables import ensure_config
from langchain_core.tools import BaseTool
from langgraph.errors import ParentCommand
from langgraph.types import Command

from cleancut import adapters
from cleancut.adapters import calling, tool_step, tool_step_blocking
from cleancut.adapters.inputs import Input, Naming
from cleancut.adapters.recorded_calls import GONE, was_started_in_step
from cleancut.adapters.results import ToolResult, result_of
from cleancut.adapters.tool_errors import note_exit_codes
from cleancut.adapters.tools import ANSWERS, is_plain
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes
from cleancut.langgraph import pinned
from cleancut.langgraph.harmless import exit_code_of, function_of, rule_of, shared_by
from cleancut.langgraph.in_place import apply_edits, decode_edits, encode_edits, snapshot_of
from cleancut.langgraph.inner_streams import StreamRecorder
from cleancut.langgraph.memory import (
    ANSWERED,
    add_notes,
    as_json,
    notes_of,
    plain,
)
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.steps.inner_graphs import config_of_call
from cleancut.langgraph.steps.interrupts import QUESTIONS, Interrupts, outcome_of
from cleancut.langgraph.values import Values
from cleancut.langgraph.writes import attach, decode_value, detached, encode_value, packed, unpacked
from participant import current

OUTCOME: Final = "langgraph outcome"
_RETURNED: Final[ContextVar[list[object] | None]] = ContextVar("cleancut values of a tool", default=None)


def note_returned(original: Callable[..., Any], content: object, *more: Any, **named: Any) -> Any:
    """Replaces the function that makes a tool's value a message, in which 21 and "21" are the same text."""
    if (returned := _RETURNED.get()) is not None:
        returned.append(content)
    return original(content, *more, **named)


class _MissingTool(BaseTool):
    """Stands in for a tool that is no longer offered. A finished call gets its record, and does not run this."""

    description: str = GONE

    def _run(self, **_arguments: object) -> str:
        return GONE


def _was_started(caller: Caller, tool: str, call_id: str) -> bool:
    with caller.ctx.lane(call_id):
        return was_started_in_step(tool, f"{call_id} 0")


async def execute_call(caller: Caller, inner: Callable[..., Any], node: Any, request: Any, *more: Any) -> Any:
    """Execute one call of a ``ToolNode``. A recorded call needs no tool."""
    call = request.tool_call
    if request.tool is None and _was_started(caller, call["name"], call["id"]):
        request = request.override(tool=_MissingTool(name=call["name"]))
    return await caller.wait(inner(node, request, *more))


async def run_tool(
    caller: Caller, inner: Callable[..., Any], tool: Any, tool_input: Any, *more: Any, **settings: Any
) -> Any:
    """Replaces ``tool.run``. The step records the outcome, the buffered sends, and the writes to the graph's state."""
    config = ensure_config(settings.get("config"))
    call_id = settings.get("tool_call_id")
    run = caller.run
    try:
        pinned.validate_arguments(tool, copy.copy(tool_input), call_id)
    except (TypeError, ValueError):
        # The tool refuses these arguments, so it does nothing that could be in doubt. An earlier version may have.
        if not (call_id and _was_started(caller, tool.name, call_id)):
            return await caller.wait(inner(tool, tool_input, *more, **settings))
    arguments = plain(pinned.without_injected(tool, tool_input))
    may_get_state = isinstance(tool_input, dict) and len(arguments) < len(tool_input)
    rule = rule_of(tool, run.rules, blocks=caller.blocks)
    if isinstance(tool, _MissingTool):
        rule = run.rules.of(tool.name)  # the stand-in is harmless, but the interrupted call may not have been
    step = functools.partial(tool_step_blocking if caller.blocks else tool_step, cut_off=rule, rules=run.rules)
    if not caller.blocks:
        step = functools.partial(step, in_thread=is_plain(function_of(tool)))
    lane = call_id or str(caller.ctx.uuid())
    part = run.part.begin(tool.name)
    text = as_json(arguments)
    if not (call_id or run.stored):
        lane = (
            await Naming("call").name(
                [tool.name, arguments],
                run.part.answers,
                given=Input((tool.name, tool_input, run.part.answers), (tool, config_of_call(config))),
                blocks=caller.blocks,
                secret=run.may_encrypt,
            )
            or lane
        )
    transcript_id = call_id or f"~{lane}"
    show = current().stream if run.streams else id
    part.shares = shared_by(tool, run.channels)

    def write_again(writes: list[Any] | None) -> None:
        if writes:
            part.sent = unpacked(run.serde, {}, *writes)
            config[keys.CONF][keys.CONFIG_KEY_SEND](part.sent)

    typed: list[list[str]] = []
    context = run.own_context(config)

    def read(record: Any) -> ToolResult | None:
        if not (isinstance(record, dict) and OUTCOME in record):  # a test has faked it
            return result_of(record)
        status, payload = decode_value(caller.whole, record[OUTCOME])
        if status not in {"value", "parent"}:
            return None
        if isinstance(payload, Command):
            notes = notes_of(pinned.updates_of(payload), run.channels, run.state, run.recent)
            return next((ToolResult(note[2]) for note in notes if note[:2] == ["result", transcript_id]), None)
        if isinstance(payload, ToolMessage):
            return ToolResult(
                record.get("json") or str(payload.text), is_json="json" in record, failed=payload.status == "error"
            )
        return result_of(payload)

    async def attempt(given: dict[str, Any], number: int) -> Any:
        live: list[Any] = []
        recorder = StreamRecorder(config, run.serde, f"tool {tool.name}")

        async def work() -> Any:
            await caller.enter(part, run.channels)
            call_settings = {**settings, "config": patch_configurable(config, given)}
            part.sent = []
            live[:] = [None]
            returned: list[object] = []
            watch = None if context is None else Changes(context)
            state = snapshot_of(run.channels, run) if may_get_state else None
            try:
                with recorder.recording(), setting(_RETURNED, returned):
                    outcome = await outcome_of(
                        caller, lambda: inner(tool, tool_input, *more, **call_settings), given, part
                    )
            except Exception as error:
                if part.sent:
                    attach(error, packed(Values(run.serde, {}), part.sent, run.channels))
                raise
            ended = outcome[0] in {"value", "parent"}
            if not ended and part.sent:  # the attempt after the answer repeats these writes
                writes = pinned.pending_writes_of(config)
                others = [write for write in writes if not any(write is own for own in part.sent or ())]
                writes.clear()
                writes.extend(others)
            result: dict[str, Any] = {"sends": part.held if ended else []}
            result[OUTCOME] = encode_value(caller.whole, [*outcome], run.channels, f"the result of tool {tool.name}")
            if returned and isinstance(outcome[1], ToolMessage) and not isinstance(returned[-1], str | ToolMessage):
                # The text of a dataclass or a model is its repr, so its JSON is kept as well.
                is_plain_json = outcome[1].text.startswith('{"') or run.may_encrypt
                result["json"] = "" if is_plain_json else result_of(returned[-1]).text
            if ended and part.sent:
                result["writes"] = packed(Values(run.serde, {}), part.sent, run.channels)
            if ended and state is not None and (edits := encode_edits(state.edits(), run)[0]):
                result["edits"] = edits
            note_exit_codes([exit_code_of(tool, outcome[1])])
            if stream := recorder.record():
                result["stream"] = stream
            if watch is not None and (changes := watch.found()):
                result["context"] = changes
            live[:] = result[OUTCOME], outcome
            return result

        answers = tuple(given[keys.CONFIG_KEY_SCRATCHPAD].resume) if given else ()
        try:
            with calling(transcript_id, tool.name, text, read) as call, setting(ANSWERS, answers):
                result = await caller.wait(step(tool.name, f"{lane} {number}", arguments, caller.function(work)))
        except Exception as error:
            written = detached(error)
            write_again(None if live else written)
            part.writes = part.sent or ()
            raise
        if not (isinstance(result, dict) and OUTCOME in result):  # it was interrupted, or an operator settled it
            return "value", pinned.tool_output(tool, result, call_id)
        caller.release(result["sends"])
        if "json" in result:
            typed.append(["json", transcript_id, result["json"]])
        if not live:
            Changes.apply(result.get("context", {}), context)
            if "edits" in result:
                apply_edits(decode_edits(result["edits"], run), run.channels)
            write_again(result.get("writes"))
            recorder.replay(result.get("stream", b""))
        status, payload = live[1] if live[:1] == [result[OUTCOME]] else decode_value(caller.whole, result[OUTCOME])
        call.begun = status in {"value", "parent"}
        if call_id and call.begun and not live:
            _address_to(call_id, payload)
        return status, payload

    asked = adapters.current_transcript().find(transcript_id)
    notes = add_notes([] if asked and asked.arguments == text else [["call", transcript_id, text, tool.name]])
    show(adapters.current_transcript().line_for("call", transcript_id, tool.name, text))
    with caller.ctx.lane(lane):
        interrupts = Interrupts(caller, config, part)
        while True:
            status, payload = await attempt(interrupts.next_attempt(), part.answers)
            if status not in QUESTIONS:
                break
            await interrupts.ask(status, payload)
    if isinstance(payload, Command):
        update = pinned.updates_of(payload)
    elif call_id:
        update = [("messages", payload)]
    else:
        update = []
    written = notes_of(update, run.channels, run.state, run.recent)
    results = [note for note in written if note[0] in {"result", "outcome"} and note[1] == transcript_id]
    if not results:
        results = [["result", transcript_id, "" if isinstance(payload, Command) else str(payload), tool.name]]
    add_notes([*typed, *results])
    notes = [*notes, *results] if notes else []
    if not notes and any(json_text for _, _, json_text in typed):
        notes += results  # so that a replay notices, too, if middleware changes the text
    notes += typed
    notes.append(["made", transcript_id, ""])
    if ANSWERED in part.notes:
        notes.append(ANSWERED)
    part.end([*(part.sent or ()), *update], notes)
    if status == "parent":
        raise ParentCommand(payload)
    if isinstance(payload, ToolMessage):
        show(adapters.current_transcript().line_for("result", transcript_id, tool.name, str(payload.text)))
    return payload


def _address_to(call_id: str, outcome: Any) -> None:
    """Make a recorded outcome answer this call. One that is reused after an undo has the id of the undone call."""
    messages: list[Any] = []
    for part in outcome if isinstance(outcome, list) else [outcome]:
        values = [value for _, value in pinned.updates_of(part)] if isinstance(part, Command) else [part]
        for value in values:
            messages += value if isinstance(value, list) else [value]
    results = [vars(item) if isinstance(item, ToolMessage) else item for item in messages]
    results = [fields for fields in results if isinstance(fields, dict) and "tool_call_id" in fields]
    if results and all(fields["tool_call_id"] != call_id for fields in results):
        results[-1]["tool_call_id"] = call_id
