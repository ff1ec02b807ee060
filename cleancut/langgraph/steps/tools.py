"""Runs a call of a LangChain tool as a step.

A tool that asks a question with ``interrupt()`` starts again after each answer. Each such *attempt* is its own step.
A replay does not run the tool, so the step's *record* holds all that the tool did to its graph: its outcome, buffered
sends, writes, in-place edits of the state and the context, and what it streamed.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Literal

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
from cleancut.langgraph.edits import Snapshot
from cleancut.langgraph.harmless import exit_code_of, function_of, rule_of, shared_by
from cleancut.langgraph.in_place import apply_edits, decode_edits, encode_edits, snapshot_of
from cleancut.langgraph.inner_streams import StreamRecorder
from cleancut.langgraph.memory import (
    ANSWERED,
    Notes,
    add_notes,
    as_json,
    notes_of,
    plain,
)
from cleancut.langgraph.pinned import keys, patch_configurable
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.steps.inner_graphs import config_of_call
from cleancut.langgraph.steps.interrupts import QUESTIONS, Interrupts, Outcome, outcome_of
from cleancut.langgraph.values import Values
from cleancut.langgraph.writes import attach, decode_value, detached, encode_value, packed, unpacked
from participant import current

OUTCOME: Final = "langgraph outcome"
_ENDED: Final = frozenset({"value", "parent"})
"""The statuses of an attempt in which the tool has run to its end."""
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
    """Replaces ``tool.run``."""
    config = ensure_config(settings.get("config"))
    call_id = settings.get("tool_call_id")
    invoke = functools.partial(inner, tool, tool_input, *more, **settings)
    try:
        pinned.validate_arguments(tool, copy.copy(tool_input), call_id)
    except TypeError, ValueError:
        # The tool refuses these arguments, so it does nothing that could be in doubt. An earlier version may have.
        if not (call_id and _was_started(caller, tool.name, call_id)):
            return await caller.wait(invoke())

    call = _ToolCall(caller, tool, tool_input, call_id, config, invoke)
    await call.begin()
    with caller.ctx.lane(call.lane):
        interrupts = Interrupts(caller, config, call.part)
        while True:
            status, payload = await _Attempt(call, interrupts.next_attempt()).run()
            if status not in QUESTIONS:
                break
            await interrupts.ask(status, payload)
    call.end(payload)
    if status == "parent":
        raise ParentCommand(payload)
    return payload


def _step_for(caller: Caller, tool: Any) -> Callable[..., Any]:
    """Return the function that runs this tool as a step, under its rule for interrupted calls."""
    rules = caller.run.rules
    rule = rule_of(tool, rules, blocks=caller.blocks)
    if isinstance(tool, _MissingTool):
        rule = rules.of(tool.name)  # the stand-in is harmless, but the interrupted call may not have been
    if caller.blocks:
        return functools.partial(tool_step_blocking, cut_off=rule, rules=rules)
    return functools.partial(tool_step, cut_off=rule, rules=rules, in_thread=is_plain(function_of(tool)))


class _ToolCall:
    """What the attempts of one call share, and its entry in the transcript.

    `call_id` is None if a node, and not the model, has called the tool.
    """

    def __init__(
        self, caller: Caller, tool: Any, tool_input: Any, call_id: str | None, config: Any, invoke: Callable[..., Any]
    ) -> None:
        self.caller = caller
        self.tool = tool
        self.id = call_id
        self.config = config
        self.invoke = invoke
        self._input = tool_input
        self.arguments = plain(pinned.without_injected(tool, tool_input))
        self.may_get_state = isinstance(tool_input, dict) and len(self.arguments) < len(tool_input)
        """It has injected arguments, through which it could edit the graph's state in place."""
        self.step = _step_for(caller, tool)
        self.lane = call_id or str(caller.ctx.uuid())
        self.part = caller.run.part.begin(tool.name)
        self.arguments_json = as_json(self.arguments)
        self.context: Any = None
        """The graph's runtime context, if changes to it are recorded."""
        self.json_notes: Notes = []
        """Mark the result as structured data."""
        self._call_notes: Notes = []
        """Add the call to the transcript. Empty if the model's answer has done that."""

    @property
    def transcript_id(self) -> str:
        """The call's id in the transcript."""
        return self.id or f"~{self.lane}"

    async def begin(self) -> None:
        """Give the call a name that is the same on replay, and announce it."""
        run = self.caller.run
        name = self.tool.name
        if not (self.id or run.stored):
            # A node may make its calls in another order on replay, so they are named by their input.
            given = Input((name, self._input, run.part.answers), (self.tool, config_of_call(self.config)))
            by_input = await Naming("call").name(
                [name, self.arguments], run.part.answers, given=given, blocks=self.caller.blocks, secret=run.may_encrypt
            )
            self.lane = by_input or self.lane
        self.part.shares = shared_by(self.tool, run.channels)
        self.context = run.own_context(self.config)

        requested = adapters.current_transcript().find(self.transcript_id)
        if requested is None or requested.arguments != self.arguments_json:  # a person may have edited them
            self._call_notes = add_notes([["call", self.transcript_id, self.arguments_json, name]])
        self._show("call", self.arguments_json)

    def end(self, payload: Any) -> None:
        """Put the result into the transcript, and give the enclosing node the notes with which a replay does so."""
        run = self.caller.run
        if isinstance(payload, Command):
            update = pinned.updates_of(payload)
        elif self.id:
            update = [("messages", payload)]
        else:
            update = []
        written = notes_of(update, run.channels, run.state, run.recent)
        results = [note for note in written if note[0] in {"result", "outcome"} and note[1] == self.transcript_id]
        if not results:
            text = "" if isinstance(payload, Command) else str(payload)
            results = [["result", self.transcript_id, text, self.tool.name]]
        add_notes([*self.json_notes, *results])

        # The node's writes usually hold the result. Beside its JSON it is kept here too, so that a replay also
        # notices if middleware changes the text.
        has_json = any(json_text for _, _, json_text in self.json_notes)
        kept_results = results if self._call_notes or has_json else []
        notes = [*self._call_notes, *kept_results, *self.json_notes, ["made", self.transcript_id, ""]]
        if ANSWERED in self.part.notes:
            notes.append(ANSWERED)
        self.part.end([*(self.part.sent or ()), *update], notes)
        if isinstance(payload, ToolMessage):
            self._show("result", str(payload.text))

    def result_in(self, record: Any) -> ToolResult | None:
        """Return the result that a step's record shows, or None if it has none."""
        if not _is_record(record):  # a test has faked it
            return result_of(record)
        status, payload = decode_value(self.caller.whole, record[OUTCOME])
        if status not in _ENDED:
            return None
        if isinstance(payload, Command):
            run = self.caller.run
            notes = notes_of(pinned.updates_of(payload), run.channels, run.state, run.recent)
            return next((ToolResult(note[2]) for note in notes if note[:2] == ["result", self.transcript_id]), None)
        if isinstance(payload, ToolMessage):
            return ToolResult(
                record.get("json") or str(payload.text), is_json="json" in record, failed=payload.status == "error"
            )
        return result_of(payload)

    def _show(self, kind: Literal["call", "result"], text: str) -> None:
        line = adapters.current_transcript().line_for(kind, self.transcript_id, self.tool.name, text)
        if self.caller.run.streams:
            current().stream(line)


class _Attempt:
    """One step of a call: the tool runs to its end or its next question. `given` has the answers so far."""

    def __init__(self, call: _ToolCall, given: dict[str, Any]) -> None:
        self._call = call
        self._run = call.caller.run
        self._given = given
        self._recorder = StreamRecorder(call.config, self._run.serde, f"tool {call.tool.name}")
        self._is_replayed = True
        """Stays True unless the step calls the tool."""
        self._live: tuple[object, Outcome] | None = None
        """The outcome of that call, encoded and as the tool returned it."""

    async def run(self) -> Outcome:
        """Execute or replay the step, and return its outcome."""
        call = self._call
        caller = call.caller
        name = call.tool.name
        step_id = f"{call.lane} {call.part.answers}"
        answers = tuple(self._given[keys.CONFIG_KEY_SCRATCHPAD].resume) if self._given else ()
        try:
            with (
                calling(call.transcript_id, name, call.arguments_json, call.result_in) as entry,
                setting(ANSWERS, answers),
            ):
                record = await caller.wait(call.step(name, step_id, call.arguments, caller.function(self._execute)))
        except Exception as error:
            writes = detached(error)
            if self._is_replayed:
                self._write_again(writes)
            call.part.writes = call.part.sent or ()
            raise
        if not _is_record(record):  # it was interrupted, or an operator settled it
            return "value", pinned.tool_output(call.tool, record, call.id)

        caller.release(record["sends"])
        if "json" in record:
            call.json_notes.append(["json", call.transcript_id, record["json"]])
        if self._is_replayed:
            self._replay(record)
        status, payload = self._outcome_in(record)
        entry.begun = status in _ENDED
        if call.id and entry.begun and self._is_replayed:
            _address_to(call.id, payload)
        return status, payload

    async def _execute(self) -> dict[str, Any]:
        """The step's function: call the tool, and return the record of all that it did."""
        call = self._call
        run = self._run
        part = call.part
        await call.caller.enter(part, run.channels)
        invoke = functools.partial(call.invoke, config=patch_configurable(call.config, self._given))
        part.sent = []
        self._is_replayed = False
        self._live = None
        returned: list[object] = []
        context_watch = None if call.context is None else Changes(call.context)
        state_before = snapshot_of(run.channels, run) if call.may_get_state else None
        try:
            with self._recorder.recording(), setting(_RETURNED, returned):
                outcome = await outcome_of(call.caller, invoke, self._given, part)
        except Exception as error:
            if part.sent:  # a step that raises has no record, so its error carries the writes
                attach(error, packed(Values(run.serde, {}), part.sent, run.channels))
            raise

        status, payload = outcome
        if status not in _ENDED and part.sent:
            self._withdraw_writes()
        record = self._record_of(outcome, returned, state_before)
        note_exit_codes([exit_code_of(call.tool, payload)])
        if stream := self._recorder.record():
            record["stream"] = stream
        if context_watch is not None and (changes := context_watch.found()):
            record["context"] = changes
        self._live = record[OUTCOME], outcome
        return record

    def _record_of(self, outcome: Outcome, returned: list[object], state_before: Snapshot | None) -> dict[str, Any]:
        """Encode an outcome. Sends and changes to the state count only if the tool has run to its end."""
        call = self._call
        run = self._run
        status, payload = outcome
        has_ended = status in _ENDED
        record: dict[str, Any] = {"sends": call.part.held if has_ended else []}
        description = f"the result of tool {call.tool.name}"
        record[OUTCOME] = encode_value(call.caller.whole, [status, payload], run.channels, description)
        if returned and isinstance(payload, ToolMessage) and not isinstance(returned[-1], str | ToolMessage):
            # The text of a dataclass or a model is its repr, so its JSON is kept as well.
            is_plain_json = payload.text.startswith('{"') or run.may_encrypt
            record["json"] = "" if is_plain_json else result_of(returned[-1]).text
        if has_ended and call.part.sent:
            record["writes"] = packed(Values(run.serde, {}), call.part.sent, run.channels)
        if has_ended and state_before is not None and (edits := encode_edits(state_before.edits(), run)[0]):
            record["edits"] = edits
        return record

    def _withdraw_writes(self) -> None:
        """Take back what the tool wrote before its question. The attempt after the answer writes it again."""
        own_writes = self._call.part.sent or ()
        writes = pinned.pending_writes_of(self._call.config)
        others = [write for write in writes if not any(write is own for own in own_writes)]
        writes.clear()
        writes.extend(others)

    def _replay(self, record: dict[str, Any]) -> None:
        """Do to the graph what the tool did when it ran."""
        Changes.apply(record.get("context", {}), self._call.context)
        if "edits" in record:
            apply_edits(decode_edits(record["edits"], self._run), self._run.channels)
        self._write_again(record.get("writes"))
        self._recorder.replay(record.get("stream", b""))

    def _write_again(self, writes: list[Any] | None) -> None:
        if writes:
            call = self._call
            call.part.sent = unpacked(self._run.serde, {}, *writes)
            call.config[keys.CONF][keys.CONFIG_KEY_SEND](call.part.sent)

    def _outcome_in(self, record: dict[str, Any]) -> Outcome:
        """Return the tool's own objects if the record is of this execution, and decoded copies otherwise."""
        if self._live is not None:
            encoded, outcome = self._live
            if encoded == record[OUTCOME]:
                return outcome
        status, payload = decode_value(self._call.caller.whole, record[OUTCOME])
        return status, payload


def _is_record(result: object) -> bool:
    return isinstance(result, dict) and OUTCOME in result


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
