"""Runs a node as a step that contains steps.

Its result is ``[command, writes, blobs, held sends, *notes]``. If the node interrupts, the result is a dict with the
question, and the attempt after the answer is another step. So waiting for an answer never reruns the node.

*Notes* are transcript updates (`cleancut.langgraph.memory`). A *lane* names a concurrent task for replay.
"""

# ruff: noqa: ANN401, TC002 - the values of any graph, and names for help()

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final

from langgraph.constants import START
from langgraph.errors import ParentCommand
from langgraph.types import Command

from cleancut.adapters import Approval, current_transcript
from cleancut.adapters.identity.scope import inherit, restore_changes
from cleancut.adapters.nested import nested_runs, own_transcript
from cleancut.adapters.origins import may_mean_no, note_origin
from cleancut.adapters.turns import Work, raise_swallowed_mistake, setting
from cleancut.adapters.values import Changes, stay_awake
from cleancut.langgraph import legacy, pinned, sync_nodes
from cleancut.langgraph.in_place import StateWatch
from cleancut.langgraph.inner_streams import StreamRecorder
from cleancut.langgraph.memory import (
    ANSWERED,
    add_notes,
    calls_so_far,
    notes_of,
    notes_of_nested_runs,
    notes_of_replaced_response,
    plain,
)
from cleancut.langgraph.message_ids import assign_ids
from cleancut.langgraph.pinned import keys, only_writes
from cleancut.langgraph.running import RUNNING, context_of
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.steps.inner_graphs import ENCLOSING_TASK, INNER_GRAPH, name_of_task
from cleancut.langgraph.steps.interrupts import QUESTIONS, Interrupts, Outcome, outcome_of
from cleancut.langgraph.values import Values, reach
from cleancut.langgraph.writes import attach, check_targets, decode_value, detached, encode_value, packed, unpacked
from participant import Rejected, current
from participant.agents.replay.lanes import OF_A_TASK
from participant.agents.steps.rules import INNER

_FEW: Final = 4
_CALL_LIMIT_ERROR: Final = "ModelCallLimitExceededError"
"""LangChain raises it in ``before_model``, without looking at any result."""
_STREAM: Final = "stream"
"""The note that holds a `StreamRecorder`'s record."""
_CONTEXT: Final = "context"
"""The note that holds the node's changes to the runtime context."""
_EDITS: Final = "edits"
"""The note that holds the changes in place to the graph's state (`cleancut.langgraph.in_place`)."""
_WRITES: Final = "writes"
"""The note of a failed node that holds what its finished tools and inner nodes have written."""


async def run_node(caller: Caller, inner: Callable[..., Any], task: Any, *more: Any, **settings: Any) -> Any:
    """Replaces LangGraph's function that runs a task."""
    configurable = settings.get("configurable") or {}
    if not caller.blocks and (start := configurable.get(keys.CONFIG_KEY_CALL)):
        settings["configurable"] = configurable | {keys.CONFIG_KEY_CALL: partial(_start_task, start)}
    invoke = partial(inner, task, *more, **settings)
    with own_transcript() if caller.run.graph is None and caller.run.part.outer is None else nullcontext():
        return await _Node(caller, task, invoke).run()


def _start_task(start: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Start a task of the functional API. A replay must not take the wait for its future for I/O."""
    future = start(*arguments, **keywords)
    setattr(future, OF_A_TASK, True)
    return future


class _Node:
    """One task of a superstep."""

    def __init__(self, caller: Caller, task: Any, invoke: Callable[[], Any]) -> None:
        self._caller = caller
        self._run = caller.run
        self._task = task
        self._conf = task.config[keys.CONF]
        self._channels = pinned.channels_of(task.config)
        self._watch = StateWatch.of(task.config, self._channels) or StateWatch({}, self._run)
        has_plain_code = not caller.blocks and sync_nodes.plain_code_of(task) is not None
        self._invoke = partial(self._invoke_in_its_place, invoke) if has_plain_code else invoke
        self._write = self._conf[keys.CONFIG_KEY_SEND]
        self._outermost = self._run.part.outer is None and self._run.graph is not None
        self._part = self._run.part.begin(task.name)
        self._interrupts = Interrupts(caller, task.config, self._part)
        self._replayed = True
        self._context_changes: dict[str, bytes] = {}
        self._parent_command: Command[Any] | None = None

    async def run(self) -> Any:
        run = self._run
        task = self._task
        only_input = task.name == START and only_writes(task)
        if only_input:
            with self._caller.ctx.lane("input of a graph"):
                await self._caller.wait(self._invoke())
            if not pinned.ensure_message_ids:
                assign_ids(self._channels, task.writes, self._conf.get("run_id") if self._outermost else None)
        lane_prefix, position = await self._place()
        with self._caller.ctx.lane(f"{lane_prefix} {position}"):
            notes = []
            if not only_input:
                await self._breakpoint("before")
                notes = await self._steps(position)
            if task.name != START or (self._outermost and not run.input_is_noted):
                writes = [*task.writes, *(pinned.updates_of(self._parent_command) if self._parent_command else ())]
                written = notes_of(
                    writes,
                    self._channels,
                    run.state,
                    run.recent,
                    users=self._outermost,
                    speaker="" if task.name == START else self._part.path,
                    asked=ANSWERED in notes,
                )
                notes += add_notes(written)
            self._part.end(task.writes if task.name != START else [], notes)
            await self._breakpoint("after")
        if self._parent_command:
            raise ParentCommand(self._parent_command)
        return next((value for name, value in task.writes if name == keys.RETURN), None)

    async def _invoke_in_its_place(self, invoke: Callable[[], Any]) -> Any:
        """Run a node that has plain middleware, on the event loop or in a thread."""
        declared = sync_nodes.DECLARED_PLACE.get()
        if declared is None and legacy.is_old_message(self._run):
            revert = partial(self._watch.revert, is_restarting=True)
            return await legacy.run_where_it_works(self._task, self._part, invoke, revert)
        return await sync_nodes.run(self._task, self._part, invoke, declared)

    async def _place(self) -> tuple[str, list[Any]]:
        """The lane's prefix and the step's argument. Both are stored, and must be the same on replay."""
        task = self._task
        if name := await name_of_task(self._caller, task):
            return task.name, [name]
        namespace = self._conf["checkpoint_ns"]
        position = [str(task.path), self._conf[keys.CONFIG_KEY_SCRATCHPAD].step if keys.NS_SEP in namespace else 0]
        graph = self._conf.get(INNER_GRAPH)
        if graph and (name := await graph.name(self._caller, task)):
            return task.name, [*position, name]
        return re.sub(r":[0-9a-f-]{36}", "", namespace), position

    async def _breakpoint(self, when: str) -> None:
        """Ask for approval if ``interrupt_before`` or ``interrupt_after`` names this node."""
        name = self._task.name
        nodes = getattr(self._run.graph, f"interrupt_{when}_nodes") if self._outermost else ()
        if name == START or (nodes != "*" and name not in nodes):
            return
        answer = await self._caller.ask({when: name}, answer=bool | Approval)
        if not getattr(answer, "approved", answer):
            reason = getattr(answer, "reason", "")
            raise Rejected(f"the graph was stopped {when} its node {name}" + (f": {reason}" if reason else ""))

    async def _steps(self, position: list[Any]) -> list[Any]:
        """Run or replay the node to its end, and return its notes."""
        run = self._run
        sends = []
        result = await self._step(position)
        while isinstance(result, dict):
            sends += result["sends"]
            self._part.notes = self._restore(result["notes"])
            await self._interrupts.ask(*result["outcome"])
            result = await self._step([*position, self._part.answers])
        command, writes, blobs, held, *notes = result
        self._caller.release([*sends, *held])
        for _, ref in writes:
            if self._outermost and ref[:1] == b"!":
                decode_value(self._caller.whole, ref)  # raises, as the checkpoint would, but with the value's name
        if self._replayed:
            self._task.writes.clear()
            self._task.writes.extend(unpacked(run.serde, run.blobs, writes, blobs))
            self._parent_command = decode_value(self._caller.whole, command) if command else None
            check_targets(self._task.writes, self._channels)
            if graph := self._conf.get(INNER_GRAPH):
                graph.require_same_order(self._task)
        return self._restore(notes)

    def _restore(self, recorded: list[Any]) -> list[Any]:
        """Apply the notes of a replayed step. Returns those that belong to the transcript."""
        notes = [note for note in recorded if note[0] not in {_STREAM, _CONTEXT, _EDITS}]
        for note in recorded:
            if note[0] == _CONTEXT:
                restore_changes(note[2], self._run.own_context(self._task.config), replayed=self._replayed)
            elif note[0] == _EDITS and self._replayed:
                self._watch.replay(note[2])
        if self._replayed:
            add_notes(notes)
            self._recorder().replay(next((note[2] for note in recorded if note[0] == _STREAM), b""))
        return notes

    def _recorder(self) -> StreamRecorder:
        return StreamRecorder(self._task.config, self._run.serde, f"node {self._part.path}")

    async def _step(self, position: list[Any]) -> Any:
        self._replayed = True
        try:
            return await self._record(f"node {ascii(self._task.name)[1:-1][:100]}", self._body, position)
        except Exception as error:
            notes = detached(error)
            if notes and notes[-1][0] == _WRITES:
                _, refs, blobs = notes.pop()
                if not self._part.parts:  # the error is replayed, so no tool has run
                    self._part.writes = unpacked(self._run.serde, {}, refs, blobs)
            self._run.part.notes += add_notes(notes)
            raise

    def _note_failure(self, error: Exception) -> None:
        """Note the error's origin. If middleware has raised it after a tool call, withhold that call's result."""
        runs_hooks = sync_nodes.runs_hooks(self._task)
        if runs_hooks and not self._part.responses and sync_nodes.only_builds_prompt(self._task):
            note_origin(error, "prompt")
        note_origin(error, "hook" if runs_hooks else "node")
        may_have_blocked = runs_hooks and (isinstance(error, Rejected) or may_mean_no(error))
        if not may_have_blocked:
            return
        if self._task.name.endswith(".before_model") and type(error).__name__ != _CALL_LIMIT_ERROR:
            for call in current_transcript().unread_calls():
                current_transcript().withhold_result(call.id)
        elif pinned.is_tool_node(self._task):
            for note_type, call_id, *_ in self._part.notes:
                if note_type == "made":
                    current_transcript().withhold_result(call_id)

    def _notes_of_failure(self) -> list[Any]:
        """The calls and writes that a replay of this node's error does not reach."""
        notes: list[Any] = [*calls_so_far()]
        writes = self._part.done()
        refs, blobs = packed(Values(self._run.serde, {}), writes, self._channels)
        if saved := [[name, ref] for name, ref in refs if ref[:1] != b"!"]:
            notes.append([_WRITES, saved, blobs])
        return notes

    async def _record(self, name: str, body: Callable[[], Awaitable[Any]], argument: object) -> Any:
        """Take a step that runs again if a rollback has changed the graph's state."""
        caller = self._caller
        work = Work(caller.function(body), shown="()")
        work.spec.is_node = True
        work.spec.only_delegates = pinned.is_subgraph(self._task) or pinned.is_tool_node(self._task)
        function = work.blocking if caller.blocks else work.awaiting
        options = {"intent": self._run.state, "repeatable": True, "diverged": "again", "timeout": None}
        return await caller.wait(caller.ctx.step(function, argument, name=name, **options))

    async def _body(self) -> Any:
        run = self._run
        part = self._part
        writes = self._task.writes
        await self._caller.enter(part, self._channels)
        recorder = self._recorder()
        try:
            with recorder.recording():
                status, payload = await self._attempt()
                if status in QUESTIONS and self._must_wait_inside():
                    status, payload = await self._wait_inside(status, payload)
        except Exception as error:
            self._note_failure(error)
            attach(error, self._notes_of_failure())
            raise
        self._replayed = False
        notes = [*part.notes]
        if stream := recorder.record():
            notes.append([_STREAM, "", stream])
        if self._context_changes:
            notes.append([_CONTEXT, "", self._context_changes])
            self._context_changes = {}
        if status in QUESTIONS:
            return {"outcome": [status, plain(payload)], "sends": part.settled, "notes": notes}
        assign_ids(self._channels, writes)
        edits, edited_messages = self._watch.collect(part.path)
        if edits:
            notes.append([_EDITS, "", edits])
        notes += add_notes(edited_messages)
        if self._task.name == "model" and sync_nodes.runs_hooks(self._task):
            notes += add_notes(notes_of_replaced_response(part.responses, writes))
        # A subgraph writes the whole conversation. The result need not repeat what the state has.
        long = any(isinstance(value, list | dict) and len(value) > _FEW for _, value in writes)
        values = Values(run.serde, reach(run.refs.values(), run.blobs)[0] if long else {})
        command = b""
        if status == "parent":
            self._parent_command = payload
            command = encode_value(values, payload, self._channels, f"the command of node {self._task.name}")
        return [command, *packed(values, writes, self._channels), part.held, *notes]

    async def _attempt(self) -> Outcome:
        """Call the node's function once."""
        part = self._part
        given = self._interrupts.next_attempt()
        self._conf.update(given | {keys.CONFIG_KEY_SEND: self._send})
        part.held[:] = part.settled
        part.just_answered = False
        with (
            self._watch.node_running(),
            self._watching_context(),
            setting(ENCLOSING_TASK, self._task),
            nested_runs(self._run.rules) as transcripts,
        ):
            try:
                status, payload = await outcome_of(self._caller, self._invoke, given, part)
            finally:
                self._conf[keys.CONFIG_KEY_SEND] = self._write
                part.notes += add_notes(notes_of_nested_runs(transcripts, f"{current().within} {part.answers}"))
        # Once the node has a record, a retry would get past these mistakes.
        raise_swallowed_mistake()
        if status not in {"value", "parent"}:
            self._watch.revert()
        if status == "unusable" and transcripts:  # asking again would repeat the tool calls of those runs
            raise payload
        return self._interrupts.checked(status, payload)

    @contextmanager
    def _watching_context(self) -> Iterator[None]:
        """Collect the node's changes to the runtime context for its record."""
        context = context_of(self._task.config)
        if context is None or context is self._run.shared_context:
            inherit(context, None)
            yield
            return
        watch = Changes(context)
        inherit(context, watch)
        try:
            yield
        finally:
            self._context_changes |= watch.found()
            if self._context_changes:
                stay_awake()  # the record of a node or a tool that raises does not have them

    def _must_wait_inside(self) -> bool:
        """Whether the next attempt needs something of this step: subgraphs, tasks, keyed steps or questions.

        Releases before 0.4.0 asked every question inside the step.
        """
        if self._interrupts.has_subgraph_state() or self._conf[keys.CONFIG_KEY_SCRATCHPAD].call_counter():
            return True
        step: Any = INNER.get()
        if step.before is not None and "" in step.before.names.get(step.within, ()):  # questions have no name
            return True
        positions = step.calls.asked if step.calls else ()
        return any(key or kind != "step" for kind, _, _, key in positions)

    async def _wait_inside(self, status: str, payload: Any) -> Outcome:
        """Ask inside the step. A replay reruns the node, so each question is recorded: it may contain a fresh id."""

        async def question() -> Any:
            return plain(payload)

        while status in QUESTIONS:
            with self._caller.ctx.lane("interrupts"):
                recorded = await self._record("interrupt", question, self._part.answers)
            await self._interrupts.ask(status, recorded)
            status, payload = await self._attempt()
        return status, payload

    def _send(self, writes: Any) -> None:
        """Write to the state, and credit the writes to the tools that are running here."""
        self._write(writes)
        tool = (RUNNING.get(None) or self._run).part
        self._part.just_answered |= tool is self._part and any(name == keys.RESUME for name, _ in writes)
        while tool.sent is not None and tool.outer is not None:
            tool.sent += writes
            tool = tool.outer
