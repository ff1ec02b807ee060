"""Runs tool calls as steps, asks for approvals, and exposes agents of the cluster as tools.

A tool's ``cut_off`` rule (`CutOff`) says what happens if a crash interrupts it.
"""

# ruff: noqa: ANN401 - the arguments and results of any tool

from __future__ import annotations

import asyncio
import functools
import json
import logging
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, Final, Literal, TypeAlias, cast, get_args

import msgspec

from cleancut.adapters.earlier_calls import EARLIER_CALLS
from cleancut.adapters.half_done import half_done_step, leave_in_doubt, leave_in_doubt_blocking
from cleancut.adapters.identity.scope import current_scope
from cleancut.adapters.late_results import OPEN_CALL, TOOL_RUNS, tracked
from cleancut.adapters.limits import tool_limit
from cleancut.adapters.messages import Say
from cleancut.adapters.origins import raised_by
from cleancut.adapters.resumable_tools import RESUMES, SafeSection, record, record_blocking
from cleancut.adapters.started_calls import described, started_calls
from cleancut.adapters.tool_code import Analysis, read
from cleancut.adapters.tool_errors import HANDLED_ERRORS, FailedCommand, allows_another_call
from cleancut.adapters.tool_spec import ToolSpec, tool_spec_of
from cleancut.adapters.turns import Work, awaited, in_turn, setting
from cleancut.adapters.values import stay_awake
from participant import CallFailed, CallTimeout, Codec, NotDone, Rejected, StepFailed, current
from participant.agents.calls.errors import repairable
from participant.agents.failures.retry_after import errors_in
from participant.agents.steps.demand import Limited, limit_of
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import PLAIN, Parking, WithSteps, is_async
from participant.agents.steps.unsettled import Unsettled
from participant.effects.entries import shown_arguments
from participant.state.strict import StrictError
from protocol import LocalProtocolError
from protocol.errors import FencedError, NoHost, StoreError, describe
from protocol.following import Unfinished
from protocol.ids import agent_id
from protocol.limits import QUESTION_BYTES_MAX

log = logging.getLogger("cleancut.adapters")


CutOff: TypeAlias = Literal["doubt", "tell", "repeat"]
"""What happens to an interrupted tool call. ``doubt``: the turn waits until an operator settles the step. ``tell``: the
model gets `UNKNOWN` as the result. ``repeat``: the tool is called again."""
UNKNOWN: Final = "The call was interrupted. It may or may not have taken effect: check before you repeat it."
"""The result that the model receives for an interrupted tool call."""
NOT_MADE: Final = "The call was not made, because the turn ended before it."
"""The result that the model receives for a tool call that certainly had no effect."""
_READ_ONLY_MARKS: Final = frozenset({"readOnlyHint", "read_only_hint"})
_IDEMPOTENT_MARKS: Final = frozenset({"idempotentHint", "idempotent_hint"})
_RAISED_BY: Final = "raised by the tool "
_FAILED_TOOL: Final = "cleancut_failed_tool"
"""The attribute of an error that names the innermost tool which has raised it. It is recorded with the error."""
_ADAPTERS: Final = {"agents.run_config": "openai_agents", "pydantic_ai": "pydantic_ai", "langgraph.pregel": "langgraph"}
"""Maps a module of each framework to its adapter."""
ANSWERS: Final[ContextVar[tuple[object, ...]]] = ContextVar("cleancut answers of a tool call", default=())
"""The answers given to a tool that restarts after each question. Different answers make it a different call."""
RUN_NAME: Final[ContextVar[str]] = ContextVar("cleancut run of a tool call", default="")
"""The name of the run whose model has requested the tool call."""
_RULES: Final[ContextVar[ToolRules | None]] = ContextVar("cleancut rules of tools", default=None)


class _DefaultRule(str):  # noqa: SLOT000 - a str can have no slots
    """The default rule ``doubt``. Unlike a declared one, it lets a tool resume if it has only run agents."""

    reading: Analysis


def checked_rule(rule: object) -> CutOff:
    """Return a valid rule, or raise `ValueError`."""
    if rule not in get_args(CutOff):
        raise ValueError(f"cut_off= must be 'doubt', 'tell' or 'repeat', got {rule!r}")
    return cast("CutOff", rule)


class ToolRules:
    """Interprets the ``cut_off=`` argument that every adapter accepts.

    Args:
        cut_off: One `CutOff` for all tools, or one per name: ``{"search": "repeat", "*": "tell"}``. A tool without a
            rule is repeated if it is harmless, resumes if it has only run agents, and is otherwise in doubt.

    Raises:
        ValueError: A rule is invalid.
    """

    def __init__(self, cut_off: CutOff | Mapping[str, CutOff] | None = None) -> None:
        if cut_off is None:
            cut_off = {}
        given = cut_off if isinstance(cut_off, Mapping) else {"*": cut_off}
        self.declared = {name: checked_rule(rule) for name, rule in given.items()}
        """The rules that the program has given, by tool name."""
        self.limited: dict[str, Limited | None] = {}
        """The marks that `of` has found on `cleancut.limited` functions, by tool name."""
        self.read_only: dict[str, bool] = {}
        """Whether the hints that `of` was given declare a tool read-only, by tool name."""
        self.only_files: dict[str, bool] = {}
        """Whether the adapter knows that a tool acts on nothing but the agent's workspace, by tool name."""

    def of(self, name: str, function: object = None, *, harmless: bool = False, hints: object = None) -> CutOff:
        """Return a tool's rule. Pass it to `tool_step` unchanged.

        Args:
            name: The tool's name.
            function: The tool's function. One from `as_tool` or `once` consists of steps, so it is always repeated. Any
                other is analysed for side effects outside the agents that it runs.
            harmless: The framework knows that the tool can be repeated, as with a handoff.
            hints: The tool's MCP annotations, as a dict or an object. A read-only or idempotent tool is harmless.
                What changes in a workspace during a read-only tool is not the agent's work.
        """
        if function is not None:
            self.limited[name] = limit_of(function)
        annotations = hints if isinstance(hints, Mapping) else getattr(hints, "__dict__", {})
        marks = {mark for mark, value in annotations.items() if value is True}
        # Two agents of one run may have different tools of the same name.
        self.read_only[name] = self.read_only.get(name, True) and bool(marks & _READ_ONLY_MARKS)
        if tool_spec_of(function) is not None:
            return "repeat"
        harmless = harmless or bool(marks & (_READ_ONLY_MARKS | _IDEMPOTENT_MARKS))
        if rule := self.declared.get(name) or self.declared.get("*"):
            return rule
        load_adapters()
        if harmless or (reading := read(function)).only_steers:
            return "repeat"
        default = _DefaultRule("doubt")
        default.reading = reading
        return cast("CutOff", default)


def rules_around() -> ToolRules | None:
    """Inside `tool_step`, return the enclosing run's rules. A nested run is recorded as steps, and inherits them."""
    rules = _RULES.get()
    return rules if rules is not None and in_turn() is not None else None


def runs_in_steps(rules: ToolRules) -> AbstractContextManager[None]:
    """Wrap user code in a step other than a tool call, so that the runs that it starts are recorded as steps."""
    load_adapters()
    return setting(_RULES, rules)


def load_adapters() -> bool:
    """Import the adapter of each framework that is in use, since the program may not have. False: one has failed."""
    has_all = True
    for framework, adapter in _ADAPTERS.items():
        if framework in sys.modules:
            has_all &= _load(adapter)
    return has_all


@functools.cache
def _load(adapter: str) -> bool:
    try:
        import_module(f"cleancut.{adapter}")
    except ImportError as error:
        log.warning("a run of that framework inside a tool is not made of steps: %s", error)
        return False
    return True


def step_name_of(tool: str) -> str:
    """Return the name of a tool's steps. The model chooses the tool's name, which may not be a valid step name."""
    return f"tool {ascii(tool)[1:-1][:100]}"


def _as_result(text: str, unknown: object) -> Any:
    """Give a text the form of a tool's result. `unknown` is as for `tool_step`."""
    if callable(unknown):
        return unknown(text)
    return text if unknown == UNKNOWN else unknown


def step_options(name: str, cut_off: CutOff, unknown: object, codec: Codec | None) -> dict[str, Any]:
    """Return the options of `Context.step` for a tool with this rule."""

    async def tell(token: str) -> object:
        return _as_result(described(await started_calls(token), UNKNOWN), unknown)

    rules: dict[str, dict[str, Any]] = {"doubt": {}, "tell": {"resolve": tell}, "repeat": {"repeatable": True}}
    return {"name": step_name_of(name), "codec": codec, "timeout": None, **rules[checked_rule(cut_off)]}


def _parsed(arguments: object) -> object:
    """Arguments that come as JSON text are equal whatever their spacing and the order of their keys."""
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            return json.dumps(json.loads(arguments), sort_keys=True)
    return arguments


def _shown(arguments: object) -> str:
    """Name the nested run, too. If its tool reads the invoice from ``deps``, the calls of all runs look the same."""
    label = current_scope().run_labels.get(RUN_NAME.get())
    run = f", in_run={label!r}" if label else ""
    return f"({shown_arguments(arguments)}{run})"


class _Call(Work):
    """The function of a tool's step."""

    def __init__(
        self,
        name: str,
        arguments: object,
        run: Callable[[], Any],
        cut_off: CutOff,
        rules: ToolRules | None,
        unknown: object,
    ) -> None:
        super().__init__(run, shown=_shown(arguments))
        self.spec.equal_by = (_parsed(arguments), *ANSWERS.get())
        self._name = name
        self._cut_off = cut_off
        self._unknown = unknown
        self._is_declared_effect = not isinstance(cut_off, _DefaultRule)
        self._rules = rules or _RULES.get() or ToolRules()
        self.spec.limit = tool_limit(name, self._rules.limited.get(name))
        self.spec.no_files = self._rules.read_only.get(name, False)
        self.spec.only_files = isinstance(cut_off, _DefaultRule) and self._rules.only_files.get(name, False)
        self._handled_errors: list[BaseException] = []
        self._is_in_chat = TOOL_RUNS.get() is not None
        if (call := OPEN_CALL.get()) is not None:
            entry, self._read_result = call
            self.spec.tool_call_id = entry.id
            self._is_declared_effect |= entry.needed_approval or bool(ANSWERS.get())
            self.spec.is_failure = self._has_failed
        self._stretch = SafeSection(name, getattr(cut_off, "reading", None))
        # The tools of a run that is not recorded would act without a trace.
        records_all_runs = load_adapters()
        self.spec.only_runs_agents = records_all_runs and self._stretch.begins_safely
        self.spec.is_tool = True
        self.spec.is_declared_effect = (
            cut_off == "doubt" and self._is_declared_effect and not self.spec.only_runs_agents
        )

    def earlier_result(self, arguments: object) -> str | None:
        """In a retried dead letter, return the text that replaces this call, as an operator's result would."""
        earlier = EARLIER_CALLS.get()
        if earlier is None:
            return None
        return earlier.result_for(self._name, arguments, is_repeatable=self._cut_off == "repeat")

    def _has_failed(self, outcome: object) -> bool:
        errors = self._handled_errors
        if errors and isinstance(errors[-1], FailedCommand):  # its framework reports no failure
            errors = errors[-1:]
        elif not self._is_in_chat:
            return False
        elif isinstance(outcome, BaseException):
            errors = [outcome]
        elif not errors or (result := self._read_result(outcome)) is None or not result.failed:
            return False
        return all(allows_another_call(error, is_declared_effect=self._is_declared_effect) for error in errors)

    def _ends_for_good(self, error: Exception) -> bool:
        """Whether no retry of the turn continues the tool after this error."""
        if isinstance(error, Rejected | StepFailed | Unsettled):
            return True
        is_tools_own = not isinstance(error, NotDone | Parking | FencedError | NoHost | StoreError | StrictError)
        return is_tools_own and self._cut_off == "doubt" and not self._stretch.is_open

    def settings(self, codec: Codec | None) -> dict[str, Any]:
        settings = step_options(self._name, self._cut_off, self._unknown, codec)
        if self._cut_off != "repeat":
            settings["resolve"] = WithSteps(self._stretch.again, settings.get("resolve"))
        return settings

    def blocking(self, *_: object) -> Any:
        with setting(_RULES, self._rules), setting(HANDLED_ERRORS, self._handled_errors), self._stretch.entered():
            record_blocking(self._stretch.first_step())
            with tracked(runs_to_end=self._cut_off != "repeat") as returned:
                try:
                    returned.set_result(super().blocking())
                except Exception as error:
                    if self._ends_for_good(error) and (name := half_done_step(error)):
                        leave_in_doubt_blocking(name)
                    if not isinstance(error, Unsettled):
                        raise
                    returned.set_result(_as_result(str(error), self._unknown))
            return returned.result()

    async def awaiting(self, *_: object) -> Any:
        with setting(_RULES, self._rules), setting(HANDLED_ERRORS, self._handled_errors), self._stretch.entered():
            await record(self._stretch.first_step())
            with tracked(runs_to_end=self._cut_off != "repeat") as returned:
                try:
                    returned.set_result(await super().awaiting())
                except Exception as error:
                    if self._ends_for_good(error) and (name := half_done_step(error)):
                        await leave_in_doubt(name)
                    if not isinstance(error, Unsettled):
                        raise
                    returned.set_result(_as_result(str(error), self._unknown))
            return returned.result()

    @contextmanager
    def around(self) -> Iterator[None]:
        """Wrap the step, and mark errors that the tool itself raised."""
        try:
            with raised_by("tool"):
                yield
        except Parking as parking:
            # The turn parks in any case. A framework would pass an ordinary error to its handlers or to the model.
            raise asyncio.CancelledError from parking
        except NotDone, Rejected, FencedError, StoreError:
            raise
        except Exception as error:
            if self._cut_off == "doubt" and RESUMES not in vars(error):
                vars(error)[_FAILED_TOOL] = _tool_of(error) or self._name
                error.add_note(_RAISED_BY + self._name)
            raise


def tool_failure(error: BaseException) -> Rejected | None:
    """Return a `Rejected` with ``tool`` if a tool under the rule ``doubt`` raised this error, and otherwise None.

    A retry could not call that tool again. It would wait for an operator, and block the whole conversation.
    """
    for cause in errors_in(error):
        if tool := _tool_of(cause):
            agent = current().self_id
            log.warning("agent %s: tool %a has failed, so the message is rejected", agent, tool, exc_info=cause)
            return repairable(f"tool {tool} has failed with {describe(cause)}", tool=tool)
    return None


def is_tool_failure(error: BaseException) -> bool:
    """Whether `tool_failure` would reject the message for this error."""
    return any(map(_tool_of, errors_in(error)))


def _tool_of(error: BaseException) -> str:
    return vars(error).get(_FAILED_TOOL) or _tool_of_old_record(error)


def _tool_of_old_record(error: BaseException) -> str:
    """Below data format 8, an error was recorded with only the note."""
    notes = getattr(error, "__notes__", ())
    return next((note.removeprefix(_RAISED_BY) for note in notes if note.startswith(_RAISED_BY)), "")


def unfinished_in(result: str) -> Unfinished:
    """Read `TranscriptItem.unfinished` from a result that no tool is known to have returned.

    A step's record and the lines of earlier releases have only the text that stands in for the missing result.
    """
    if result.startswith(UNKNOWN):
        return "interrupted"
    return "not-made" if result == NOT_MADE else ""


def is_plain(function: object) -> bool:
    """Whether a tool's function is known and not async, so that its framework calls it in a thread."""
    return callable(function) and not is_async(function)


async def tool_step[T](
    name: str,
    call_id: str,
    arguments: object,
    run: Callable[[], Awaitable[T]],
    *,
    cut_off: CutOff = "doubt",
    unknown: object = UNKNOWN,
    codec: Codec | None = None,
    rules: ToolRules | None = None,
    in_thread: bool = False,
) -> T:
    """Run one tool call as a step of the current turn, in its own lane. The tool's errors propagate unchanged.

    There is no timeout. `run` may run steps, call agents and ask questions. If the turn is parked, this raises
    ``CancelledError``, so that no framework mistakes that for a tool error.

    Args:
        name: The tool's name.
        call_id: The id that the model assigned to the call. It must be the same on replay.
        arguments: The model's arguments, as plain data. Operators see them if the step is in doubt.
        run: Calls the tool.
        cut_off: The result of `ToolRules.of`.
        unknown: The result under the rule ``tell``: `UNKNOWN` in the form that `run` returns. Or a function that gives
            a text this form. That text also lists the calls that were made inside the tool. A call that is
            refused because an earlier one is in doubt gets its result in the same way.
        codec: Encodes a result that cannot be saved directly.
        rules: The rules for runs nested in the tool. See `rules_around`.
        in_thread: `run` calls a plain function with ``asyncio.to_thread``. The step is then claimed only once a thread
            is reserved for that.
    """
    ctx = current()
    call = _Call(name, arguments, run, cut_off, rules, unknown)
    if codec is None and (earlier := call.earlier_result(arguments)) is not None:
        return cast("T", earlier)
    call.spec.needs_thread = in_thread
    with ctx.lane(call_id), call.around():
        try:
            return cast("T", await awaited(ctx.step, call.awaiting, arguments, call_id, **call.settings(codec)))
        except Unsettled as refusal:
            return cast("T", _as_result(str(refusal), unknown))


def tool_step_blocking[T](
    name: str,
    call_id: str,
    arguments: object,
    run: Callable[[], T],
    *,
    cut_off: CutOff = "doubt",
    unknown: object = UNKNOWN,
    codec: Codec | None = None,
    rules: ToolRules | None = None,
) -> T:
    """`tool_step` for a thread and a plain function."""
    ctx = current().blocking
    call = _Call(name, arguments, run, cut_off, rules, unknown)
    if codec is None and (earlier := call.earlier_result(arguments)) is not None:
        return cast("T", earlier)
    with ctx.lane(call_id), call.around():
        try:
            return cast("T", ctx.step(call.blocking, arguments, call_id, **call.settings(codec)))
        except Unsettled as refusal:
            return cast("T", _as_result(str(refusal), unknown))


@dataclass(frozen=True)
class Approval:
    """The answer to a request to approve a tool call. A plain ``true`` or ``false`` is also accepted."""

    approved: bool
    reason: str = ""
    """Why the call was refused. The model sees this."""
    arguments: dict[str, Any] | None = field(default=None, kw_only=True, repr=False)
    """Corrected arguments, which replace all of the model's. Where that is not possible, the call is declined."""


async def approval(
    name: str,
    call_id: str,
    arguments: object,
    *,
    reason: object = None,
    metadata: object = None,
    editable: bool = False,
) -> Approval:
    """Ask a person whether a tool call may be made. The question is ``{"tool": name, "arguments": arguments}``.

    Args:
        name: The tool's name.
        call_id: As for `tool_step`.
        arguments: As for `tool_step`. If they are too long for a question, it has their beginning and end as a text.
        reason: Why the call needs an approval, as plain data. The question has it as ``"reason"``.
        metadata: What else the framework says about the call, as plain data. The question has it as ``"metadata"``.
        editable: The caller uses `Approval.arguments`. Otherwise an answer with other arguments declines the call.
    """
    call = {"tool": name, "arguments": arguments}
    answer = await ask_about(call_id, call, bool | Approval, reason=reason, metadata=metadata)
    if not isinstance(answer, Approval):
        return Approval(answer)
    if not answer.approved or answer.arguments in (None, arguments):
        return Approval(answer.approved, answer.reason)
    if editable:
        return answer
    wanted = msgspec.json.encode(answer.arguments).decode()
    return Approval(approved=False, reason=f"The call was not made. The user wants these arguments instead: {wanted}")


async def ask_about(call_id: str, call: Mapping[str, object], answer: object, **details: object) -> Any:
    """Ask a question about a tool call. `call` identifies the question, so its `details` may differ in a replay."""
    ctx = current()
    question, settings = _question_about(call, details)
    with ctx.lane(call_id):
        return await awaited(ctx.ask, question, answer=answer, **settings)


def ask_about_blocking(call_id: str, call: Mapping[str, object], answer: Any) -> Any:
    """`ask_about` for a thread."""
    ctx = current().blocking
    question, settings = _question_about(call, {})
    with ctx.lane(call_id):
        return ctx.ask(question, answer=answer, **settings)


def _question_about(call: Mapping[str, object], details: Mapping[str, object]) -> tuple[object, dict[str, Any]]:
    """Return a question that is short enough, and the options of `Context.ask` for it."""
    question = dict(call)
    intent = msgspec.Raw(PLAIN.encode(question, current().self_id, "question"))
    question.update({key: detail for key, detail in details.items() if detail})
    for key in sorted(question, key=lambda name: -len(msgspec.msgpack.encode(question[name]))):
        if len(msgspec.msgpack.encode(question)) > QUESTION_BYTES_MAX:
            question[key] = shortened(msgspec.json.encode(question[key]).decode(), QUESTION_BYTES_MAX // 10)
    return question, {} if question == call else {"intent": intent}


async def approved(name: str, call_id: str, arguments: object) -> bool:
    """Like `approval`, but return only the decision."""
    return (await approval(name, call_id, arguments)).approved


def shortened(text: str, most: int = 1000) -> str:
    """Keep at most `most` characters from both ends of a text, and note how many were omitted."""
    if len(text) <= most:
        return text
    start = text[: most - most // 4]
    end = text[len(text) - most // 4 :]
    return f"{start}\n[{len(text) - most} characters are left out here]\n{end}"


def as_tool(
    agent: str, description: str = "", *, name: str = "", timeout: float | None = None
) -> Callable[[str], Coroutine[Any, Any, str]]:
    """Expose an agent that handles `Say` as a tool: ``async def ask_research(request: str) -> str``.

    Pass the function to the framework like any other tool. A typed reply reaches the model as JSON. If the agent
    rejects the message, fails permanently, is cancelled or times out, the model receives that as the result.

    Args:
        agent: ``kind/name``. In ``"research/{name}"``, the calling agent's name is substituted, so each conversation
            has its own agent.
        description: Tells the model what the agent does.
        name: The tool's name. The default is ``ask_`` followed by the kind.
        timeout: In seconds. There is none by default, since the agent may wait for a person.

    Raises:
        IllegalName: `agent` is not a valid agent id.
    """
    kind = agent_id(agent.replace("{name}", "name")).partition("/")[0]
    name = name or "ask_" + re.sub(r"\W", "_", kind)

    async def tool(request: str) -> str:
        if (ctx := in_turn()) is None:
            raise LocalProtocolError(
                f"tool {name} calls {agent}, which works only below a handler, and in no step that must not be repeated"
            )
        live = getattr(top_of(ctx), "transcript", None)
        if live is not None and not live.streams:
            stay_awake()  # only a turn in memory holds the agent's streamed words back
        target = agent.replace("{name}", ctx.self_id.partition("/")[2])
        try:
            reply = await awaited(ctx.call, target, Say(request), answer=Any, timeout=timeout)
        except (Rejected, CallFailed, CallTimeout) as error:
            return f"{target} has given no answer: {error}"
        return reply if isinstance(reply, str) else msgspec.json.encode(reply).decode()

    tool.__name__ = tool.__qualname__ = name
    tool.__doc__ = description or f"Ask the agent {kind}, and get its answer."
    ToolSpec().attach_to(tool)
    return tool
