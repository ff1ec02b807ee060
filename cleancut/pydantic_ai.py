"""Agents of pydantic-ai, unchanged: `kind` hosts one for each conversation, and `Cleancut` runs one in your own handler."""

# mypy: disable-error-code="exhaustive-match"
# ruff: noqa: ANN401 - the dependencies, outputs and tool results of any agent

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, reduce
from operator import or_
from typing import Any, Final, get_origin, get_type_hints
from weakref import WeakValueDictionary

from cleancut.adapters import (
    UNKNOWN,
    CutOff,
    History,
    Line,
    Say,
    ToolRules,
    approved,
    in_turn,
    model_step,
    refusal,
    show_results,
    tool_failure,
    tool_step,
    tried_with,
)
from cleancut.adapters.conversation import KeepsCalls
from cleancut.adapters.turns import awaited
from cleancut.adapters.values import Changes
from participant import Agent, Context, Rejected, current, handler, keyed, report_usage, value

_TRIED: Final = {"package": "pydantic-ai-slim", "version": "2.82.0", "extra": "pydantic-ai"}

with tried_with(**_TRIED):
    from pydantic_ai import (
        DeferredToolRequests,
        DeferredToolResults,
        ModelMessagesTypeAdapter,
        NativeOutput,
        PromptedOutput,
        RunContext,
        ToolCallPart,
        ToolOutput,
        capture_run_messages,
        exceptions,
        messages,
    )
    from pydantic_ai.agent import AbstractAgent, WrapperAgent
    from pydantic_ai.durable_exec import (
        JSON_CODEC,
        BaseDurabilityCapability,
        DurabilityEngineSpec,
        DurableOperation,
        DurableOperationBackend,
        EventStreamHandlerId,
        ToolsetCallToolId,
        conversation_id_from_run_id,
        durable_unit_scope,
    )
    from pydantic_ai.models import Model  # noqa: TC002 - `tried_with` checks it
    from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, ExternalToolset, FunctionToolset

__all__ = ["Cleancut", "kind"]

_CALL: Final[ContextVar[ToolCallPart]] = ContextVar("call")
"""As the model has made it. Its validated arguments may have defaults that differ in each run, and its name a prefix."""
_SHARED: Final[ContextVar[object]] = ContextVar("shared", default=None)
"""The ``deps`` of all conversations of a kind. One of them must not put old values back into it."""
_OURS: Final = {"user_prompt", "message_history", "conversation", "deferred_tool_results", "run_id"}
_LASTING: Final = (exceptions.UnexpectedModelBehavior, exceptions.UsageLimitExceeded, exceptions.RunCancelled)
"""They rest on recorded answers, so a further attempt would end the same way."""


@dataclass
class _Step:
    """Runs one sort of pydantic-ai's operations as steps."""

    operation: DurableOperation[Any, Any, Any]
    rule_of: Callable[[str, str], CutOff]

    async def __call__(self, params: Any, *, config: object = None) -> Any:
        operation, what = self.operation, self.operation.operation_id
        if isinstance(what, EventStreamHandlerId):  # Only `_show` gets events, and a stream is not recorded.
            return await operation.handler(params)

        async def body() -> Any:
            with durable_unit_scope():
                result = await operation.handler(params)
                if operation.config_role == "model" and hasattr(answer := getattr(result, "response", result), "usage"):
                    used, model = answer.usage, answer.model_name or ""
                    report_usage(input_tokens=used.input_tokens, output_tokens=used.output_tokens, model=model)
                return operation.result_codec.dump(result)

        run: RunContext[Any] = getattr(params, "ctx", None) or params.run_context
        if isinstance(what, ToolsetCallToolId):
            return operation.result_codec.load(await self._tool(params.name, run, body))
        # Neither the prompt nor the model's name says which step this is, so a deploy may change both.
        name = "model" if operation.config_role == "model" else getattr(what, "operation", "check of arguments")
        about = [run.run_id, run.run_step, run.tool_call_id, getattr(what, "capability_id", "")]
        try:
            with current().lane(repr(about)):  # pydantic-ai need not start the same tasks in each run.
                return operation.result_codec.load(await model_step(body, about=about, name=name))
        except Rejected as rejected:
            # The agent's fallbacks and hooks wait for the client's own error. `on_run_error` rejects it if none helps.
            raise rejected.__cause__ or rejected from None

    async def _tool(self, own_name: str, run: RunContext[Any], body: Callable[[], Awaitable[Any]]) -> Any:
        """A tool may change its ``deps``. Where it does not run again, the recorded changes are made."""
        call, deps, ran = _CALL.get(), None if run.deps is _SHARED.get() else run.deps, False

        async def watched() -> Any:
            nonlocal ran
            ran, watch = True, Changes(deps)
            return [await body(), watch.found()]

        end = await tool_step(
            call.tool_name,
            _place(run, call),
            call.args_as_dict(),
            watched,
            cut_off=self.rule_of(call.tool_name, own_name),
            unknown=[{"kind": "tool_return", "result": UNKNOWN}, {}],
        )
        match end:
            case [{"kind": str()} as result, dict(changes)]:
                Changes.apply({} if ran else changes, deps)
                return result
        return {"kind": "tool_return", "result": end}  # A person has settled the step, or it has a stand-in.


def _result_of(end: Any) -> Any:
    match end:
        case [{"kind": str(kind)} as result, dict()]:
            return result["result"] if kind == "tool_return" else result
    raise ValueError("it is no end of a tool of pydantic-ai")


show_results("tool ", _result_of)


def _place(run: RunContext[Any], call: ToolCallPart) -> str:
    return f"{run.run_id}:{run.run_step}:{call.tool_call_id}"  # Some models number their calls from 0.


@dataclass
class _Steps(DurableOperationBackend[Any]):
    rule_of: Callable[[str, str], CutOff]

    def bind(self, operation: DurableOperation[Any, Any, Any]) -> Any:
        return _Step(operation, self.rule_of)

    def config_for_tool(self, operation: object, *, tool: object, tool_name: str) -> Any:
        return {}

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()


class _WithToolsets(WrapperAgent[Any, Any]):
    """An agent as the base of `Cleancut` is to see it."""

    def __init__(self, agent: AbstractAgent[Any, Any], *toolsets: AbstractToolset[Any]) -> None:
        super().__init__(agent)
        self._shown = toolsets

    @property
    def toolsets(self) -> Sequence[AbstractToolset[Any]]:
        return self._shown

    @property
    def model(self) -> Any:
        return self.wrapped.model or "that of the run"  # The base wants one, and does not look at a name.


class Cleancut(BaseDurabilityCapability[Any]):
    """A capability that makes an agent's model requests and tool calls steps, and its approvals questions.

    Give it to the agent or to one run, as ``capabilities=[Cleancut()]``. Outside of turns it does nothing.

    Args:
        cut_off: What happens to a tool call that a crash has cut off: one `CutOff`, or one for each tool's name.
        stream: Whether the turn streams the model's words, and a `Line` for each tool call and its result.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="Cleancut",
        durable_unit_noun="step",
        durable_container_noun="turn",
        codec=JSON_CODEC,
        # A recorded list of tools would be written in each round, and would not fit the tools after a deploy.
        journal_discovery=False,
    )

    def __init__(self, *, cut_off: CutOff | Mapping[str, CutOff] = "doubt", stream: bool = True) -> None:
        super().__init__(name="agent", event_stream_handler=_show if stream else None)
        self._rules = ToolRules(cut_off)
        self._functions: dict[str, object] = {}
        self._instances: WeakValueDictionary[str | None, Model] = WeakValueDictionary()

    @property
    def in_durable_context(self) -> bool:
        """Whether steps can be taken here."""
        return in_turn() is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        """Whether requests are streamed. A `FunctionModel` may be unable to."""
        can = getattr(self.agent and self.agent.model, "stream_function", True) is not None
        return can and self.in_durable_context and super().has_wrap_run_event_stream

    def get_durable_operation_backend(self) -> DurableOperationBackend[Any]:
        """What takes the steps."""
        return _Steps(lambda name, own_name: self._rules.of(name, self._functions.get(own_name)))

    def get_default_run_id(self) -> str | None:
        """The same in each run of the turn."""
        return str(current().uuid()) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """The same in each run of the turn."""
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def for_agent(self, agent: AbstractAgent[Any, Any]) -> Any:
        """Bind to an agent. Its toolsets are left to each run."""
        with tried_with(**_TRIED):
            return super().for_agent(_WithToolsets(agent))

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any] | None:
        """Make steps of the calls of all the run's toolsets.

        The base does so only for those that have an id and a class that it knows, and that the agent was made with.
        """
        if self.agent is None or not self.in_durable_context:
            return None
        if self.agent.toolsets:
            return super().get_wrapper_toolset(toolset)
        of_run, ids = Cleancut(stream=False), set[str | None]({None})
        of_run._rules = self._rules

        def known(leaf: AbstractToolset[Any]) -> AbstractToolset[Any]:
            name = f"toolset-{len(ids)}" if leaf.id in ids else leaf.id
            ids.add(name)
            if isinstance(leaf, FunctionToolset):
                of_run._functions.update({key: tool.function for key, tool in leaf.tools.items()})
            if isinstance(leaf, ExternalToolset) or (
                name == leaf.id and isinstance(leaf, FunctionToolset | DynamicToolset)
            ):
                return leaf
            return DynamicToolset(lambda _: leaf, per_run_step=False, id=name)

        toolset = toolset.visit_and_replace(known)
        with tried_with(**_TRIED):
            return super(Cleancut, of_run).for_agent(_WithToolsets(self.agent, toolset)).get_wrapper_toolset(toolset)

    # A step runs in the turn's process, so it can use any instance of a model, such as a fallback. Without these two
    # methods, the base refuses those that are not registered.

    def _find_model_id(self, model: Model) -> str | None:
        try:
            return super()._find_model_id(model)
        except exceptions.UserError:
            self._instances[key := f"instance {id(model)}"] = model
            return key

    async def _resolve_model_for_request(self, model_id: str | None, run_context: RunContext[Any]) -> Model:
        return self._instances.get(model_id) or await super()._resolve_model_for_request(model_id, run_context)

    async def on_run_error(self, ctx: RunContext[Any], *, error: BaseException) -> Any:
        """Raise `Rejected` if the model has refused a request, and so has each fallback."""
        errors = error.exceptions if isinstance(error, exceptions.FallbackExceptionGroup) else [error]
        refused = [refusal(each) if isinstance(each, exceptions.ModelAPIError) else None for each in errors]
        if self.in_durable_context and all(refused) and refused[0]:
            raise refused[0] from error
        raise error

    async def wrap_tool_execute(self, ctx: RunContext[Any], *, call: ToolCallPart, **rest: Any) -> Any:
        """Keep the call for its step."""
        token = _CALL.set(call)
        try:
            return await super().wrap_tool_execute(ctx, call=call, **rest)
        finally:
            _CALL.reset(token)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Ask people for the approvals and the results of external tools that the agent's own handlers have left open."""
        if (turn := in_turn()) is None:
            return None
        results = DeferredToolResults()

        async def approve(call: ToolCallPart) -> None:
            results.approvals[call.tool_call_id] = await approved(
                call.tool_name, _place(ctx, call), call.args_as_dict()
            )

        async def fetch(call: ToolCallPart) -> None:
            question = {"tool": call.tool_name, "arguments": call.args_as_dict(), "wants": "result"}
            with turn.lane(_place(ctx, call)):
                results.calls[call.tool_call_id] = await awaited(turn.ask, question, answer=Any)

        await asyncio.gather(*map(approve, requests.approvals), *map(fetch, requests.calls))
        return results


async def _show(_: RunContext[Any], events: AsyncIterable[messages.AgentStreamEvent]) -> None:
    if (turn := in_turn()) is None:
        return
    async for event in events:
        match event:
            case (
                messages.PartStartEvent(part=messages.TextPart(content=words))
                | messages.PartDeltaEvent(delta=messages.TextPartDelta(content_delta=words))
            ) if words:
                turn.stream(words)
            case messages.FunctionToolCallEvent(part=part) | messages.FunctionToolResultEvent(part=part):
                for line in _lines([part]):
                    turn.stream(line)


def _lines(parts: Sequence[object]) -> Iterator[Line]:
    for part in parts:
        match part:
            case messages.UserPromptPart(content=str(text)):
                yield Line("user", text)
            case messages.TextPart(content=text) if text:
                yield Line("assistant", text)
            case messages.BaseToolCallPart():
                yield Line("call", part.args_as_json_str(), part.tool_name)
            case messages.BaseToolReturnPart():
                yield Line("result", part.model_response_str(), part.tool_name)
            case messages.RetryPromptPart(tool_name=str(tool)):
                yield Line("result", part.model_response(), tool)


def kind(
    name: str,
    agent: AbstractAgent[Any, Any],
    *,
    deps: Any = None,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    stream: bool | None = None,
    history: bool | Callable[[str], str] = True,
    **run: Any,
) -> type[Agent]:
    """Make a class for ``Participant(hosts=[...])``, with one agent for each conversation. It takes `Say` and `History`.

    Args:
        name: Of the kind: ``"desk"`` gives the agents ``desk/ann``, ``desk/bob`` and so on.
        agent: It is not changed. If it has the capability `Cleancut`, give that `cut_off` and `stream`.
        deps: The dependencies of all conversations. Or a function, ``async`` or not, that makes them from each turn's
            `Context`: what tools change in these is kept for that conversation.
        cut_off: As for `Cleancut`.
        stream: As for `Cleancut`.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.
        run: More arguments of ``agent.run``, such as ``usage_limits``.

    Raises:
        TypeError: `agent` is no agent of pydantic-ai, or an argument cannot be given to it.
    """
    if not isinstance(agent, AbstractAgent):
        raise TypeError(f"kind {name}: give it an Agent of pydantic_ai, not {type(agent).__name__}")
    if strangers := run.keys() - (inspect.signature(agent.run).parameters.keys() - _OURS):
        raise TypeError(f"kind {name}: {min(strangers)}= is no argument of agent.run that a kind can pass on")
    settings: dict[str, Any] = {
        key: given for key, given in (("cut_off", cut_off), ("stream", stream)) if given is not None
    }
    if (own := Cleancut.from_agent(agent)) and settings:
        raise TypeError(f"kind {name}: the agent has the capability Cleancut, so give {min(settings)}= to that")
    run["capabilities"] = [*run.get("capabilities", ()), *([] if own else [Cleancut(**settings)])]

    class Conversation(KeepsCalls, kind=name, history=history):
        lines = value(list[Line], default=[])
        messages = value(list[str], default=[])
        """What the model gets, as pydantic-ai writes it. A history processor may have shortened it."""
        changed = keyed(str, bytes)
        """What tools have changed in the conversation's own ``deps``."""

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            self.reject_again(ctx)
            made = deps(ctx) if inspect.isroutine(deps) or isinstance(deps, partial) else deps
            made = await made if inspect.iscoroutine(made) else made
            _SHARED.set(deps)
            private = None if made is deps else made
            Changes.apply(dict(self.changed.items()), private)
            watch = Changes(private)
            past = [message for each in self.messages for message in ModelMessagesTypeAdapter.validate_json(each)]
            so_far: list[Any] = []
            try:
                with capture_run_messages() as so_far:
                    result = await agent.run(say.text, message_history=past, deps=made, **run)
            except asyncio.CancelledError as error:
                # What tools have done stays done, so the model must know of it at the next message.
                if ctx.cancelled and (stopped := exceptions.RunCancelled.from_cancellation(error)):
                    self._keep(stopped.all_messages(), stopped.new_messages(), watch)
                    await ctx.commit()
                raise
            except _LASTING as error:
                raise Rejected(f"{type(error).__name__}: {error}") from error
            except Exception as error:
                if (failed := tool_failure(error)) is None:
                    raise
                self._keep(so_far, [each for each in so_far if each.run_id == so_far[-1].run_id], watch)
                await self.commit_and_reject(ctx, failed)
            self._keep(result.all_messages(), result.new_messages(), watch)
            return result.output

        @handler(read_only=True)
        def on_history(self, ctx: Context, history: History) -> list[Line]:
            return self.lines

        def _keep(self, whole: Sequence[Any], new: Sequence[Any], watch: Changes) -> None:
            self.changed.update(watch.found())
            self.messages = [ModelMessagesTypeAdapter.dump_json([message]).decode() for message in whole]
            self.lines.extend(line for message in new for line in _lines(message.parts))

    # A caller that has imported this class finds the classes of typed outputs here.
    Conversation.on_say.__annotations__["return"] = _returned(run.get("output_type") or agent.output_type)
    return Conversation


def _returned(output: Any) -> Any:
    """The type of the values that an agent with this ``output_type`` returns."""
    if isinstance(output, list | tuple):
        return reduce(or_, [_returned(each) for each in output if each is not DeferredToolRequests])
    if isinstance(output, ToolOutput):
        return _returned(output.output)
    if isinstance(output, NativeOutput | PromptedOutput):
        return _returned(output.outputs)
    if inspect.isroutine(output):
        return get_type_hints(output).get("return", Any)
    return output if isinstance(output, type) or get_origin(output) else Any
