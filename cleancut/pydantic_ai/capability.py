"""The capability that gives a run its steps, its questions and its transcript. Runs inside such a run get it, too."""

# ruff: noqa: ANN401 - the dependencies, outputs and tool results of any agent

from __future__ import annotations

import asyncio
import functools
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin

from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    NativeOutput,
    PromptedOutput,
    RunContext,
    RunUsage,
    ToolCallPart,
    ToolDenied,
    ToolReturnPart,
    exceptions,
    messages,
)
from pydantic_ai.agent import AbstractAgent, WrapperAgent
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, Hooks
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    conversation_id_from_run_id,
)
from pydantic_ai.models import Model  # noqa: TC002 - annotations must resolve at run time
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, ExternalToolset, FunctionToolset
from pydantic_core import to_jsonable_python

from cleancut.adapters import (
    CutOff,
    Line,
    ToolRules,
    approval,
    aside,
    calling,
    current_transcript,
    in_turn,
    refusal,
    rules_around,
)
from cleancut.adapters.inputs import Naming
from cleancut.adapters.nested import own_transcript
from cleancut.adapters.patches import patch
from cleancut.adapters.second_call import run_has_ended
from cleancut.adapters.tools import ask_about
from cleancut.adapters.turns import setting
from cleancut.adapters.values import stay_awake
from cleancut.pydantic_ai import pinned
from cleancut.pydantic_ai.steps import CALL, REQUEST, RUN, SHARED, Run, Steps, count_for_tools, place
from participant import Rejected, current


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


class Cleancut(pinned.InProcessDurability):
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

    def __init__(self, *, cut_off: CutOff | Mapping[str, CutOff] | None = None, stream: bool = True) -> None:
        super().__init__()
        self._rules, self._streams, self._asks = ToolRules(cut_off), stream, True

    @property
    def in_durable_context(self) -> bool:
        """Whether steps can be taken here."""
        return in_turn() is not None

    def _before_request(self, model: Model) -> None:
        if request := REQUEST.get():
            request.reach(model)

    def _stream_handler(self) -> Any:
        return request.show if self._streams and (request := REQUEST.get()) else None

    def get_durable_operation_backend(self) -> Any:
        """What takes the steps."""
        return Steps()

    def get_default_run_id(self) -> str | None:
        """The same in each run of the turn."""
        return str(current().uuid()) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """The same in each run of the turn."""
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def for_agent(self, agent: AbstractAgent[Any, Any]) -> Any:
        """Bind to an agent. Its toolsets are left to each run."""
        return super().for_agent(_WithToolsets(agent))

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any] | None:
        """Make steps of the calls of all the run's toolsets.

        The base does so only for those that have an id and a class that it knows, and that the agent was made with.
        """
        if self.agent is None or not self.in_durable_context:
            return None
        if self.agent.toolsets:
            return super().get_wrapper_toolset(toolset)
        of_run, ids = Cleancut(), set[str | None]({None})

        def known(leaf: AbstractToolset[Any]) -> AbstractToolset[Any]:
            name = f"toolset-{len(ids)}" if leaf.id in ids else leaf.id
            ids.add(name)
            if isinstance(leaf, ExternalToolset) or (
                name == leaf.id and isinstance(leaf, FunctionToolset | DynamicToolset)
            ):
                return leaf
            return pinned.with_id(leaf, name)

        toolset = toolset.visit_and_replace(known)
        return super(Cleancut, of_run).for_agent(_WithToolsets(self.agent, toolset)).get_wrapper_toolset(toolset)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """A run that a hook or an output function starts is no part of the conversation."""
        if not self.in_durable_context:
            return await handler()
        pinned.FRAMEWORK.warn_if_untested()
        if ctx.root_capability and any(map(_has_hooks, pinned.capabilities_in(ctx.root_capability))):
            stay_awake()
        with aside() if RUN.get() else own_transcript(), setting(RUN, Run(ctx, self._rules, self._streams)):
            result = await super().wrap_run(ctx, handler=handler)
            for last in result.new_messages()[-1:]:
                if last.kind == "request":  # it has the result of an output tool
                    self._note(last)
            return result

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """Write each answer and each result into the transcript, as the program's hooks have left it."""
        if (run := RUN.get()) and (message := getattr(node, "model_response", None) or getattr(node, "request", None)):
            run.shown = None
            self._note(message)
        return await super().before_node_run(ctx, node=node)

    def _note(self, message: messages.ModelMessage) -> None:
        written = current_transcript()
        calls = [(p.tool_call_id, p.tool_name, p.args_as_json_str()) for p in message.parts if isinstance(p, messages.BaseToolCallPart)]  # fmt: skip
        lines = [Line("call", arguments, tool) for _, tool, arguments in calls]
        if isinstance(message, messages.ModelResponse):
            written.answered(message.text or "", calls)
        for part in message.parts:
            if isinstance(part, messages.BaseToolReturnPart | messages.RetryPromptPart) and part.tool_name:
                text = (
                    part.model_response() if isinstance(part, messages.RetryPromptPart) else part.model_response_str()
                )
                written.ended(part.tool_call_id, text, part.tool_name)
                lines.append(Line("result", text, part.tool_name))
        for line in lines if self._streams else ():
            current().stream(line)

    async def on_run_error(self, ctx: RunContext[Any], *, error: BaseException) -> Any:
        """A handler of your own has no edge that judges a model's refusal, so that error is a `Rejected`, too."""
        is_of_model = isinstance(error, exceptions.ModelAPIError | exceptions.FallbackExceptionGroup)
        if (
            is_of_model
            and self.in_durable_context
            and not (SHARED.get() or rules_around())
            and (told := refusal(error))
        ):
            cls = _also_rejected(cast("Any", type(error)))
            both = cls.__new__(cls, *error.args)
            vars(both).update(vars(error) | vars(told))
            raise both from error.__cause__
        raise error

    async def wrap_tool_execute(self, ctx: RunContext[Any], *, call: ToolCallPart, **rest: Any) -> Any:
        """Keep the call for its step, and its end for the transcript."""
        with (
            setting(CALL, (call, rest["tool_def"], self._rules)),
            calling(call.tool_call_id, call.tool_name, call.args_as_json_str()) as made,
        ):
            try:
                result = await super().wrap_tool_execute(ctx, call=call, **rest)
            except exceptions.ApprovalRequired:
                made.begun = False
                raise
        if self.in_durable_context:
            returned = result.return_value if isinstance(result, messages.ToolReturn) else result
            made.result = ToolReturnPart(call.tool_name, returned).model_response_str()
            count_for_tools(ctx, RunUsage(tool_calls=1))
        return result

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Ask people for the approvals and the results of external tools that the agent's own handlers have left open."""
        if in_turn() is None or not self._asks:
            return None
        results = DeferredToolResults()

        async def approve(call: ToolCallPart) -> None:
            reason = JSON_CODEC.dump(Any, requests.metadata.get(call.tool_call_id))
            said = await approval(call.tool_name, place(ctx, call), call.args_as_dict(), reason=reason)
            results.approvals[call.tool_call_id] = said.approved or (ToolDenied(said.reason) if said.reason else False)

        async def fetch(call: ToolCallPart) -> None:
            question = {"tool": call.tool_name, "arguments": call.args_as_dict(), "wants": "result"}
            metadata = to_jsonable_python(requests.metadata.get(call.tool_call_id), fallback=str, bytes_mode="base64")
            with calling(call.tool_call_id, call.tool_name, call.args_as_json_str()):
                results.calls[call.tool_call_id] = await ask_about(place(ctx, call), question, Any, metadata=metadata)

        await asyncio.gather(*map(approve, requests.approvals), *map(fetch, requests.calls))
        return results


def _has_hooks(capability: AbstractCapability[Any]) -> bool:
    """Whether a capability may have callbacks that count or act, which a replay would call a second time."""
    is_built_in = type(capability).__module__.startswith(("pydantic_ai.", "cleancut."))
    return not is_built_in or isinstance(capability, Hooks | HandleDeferredToolCalls)


def _is_durable(capability: object) -> bool:
    if not isinstance(capability, AbstractCapability):
        return False
    return any(isinstance(inner, BaseDurabilityCapability) for inner in pinned.capabilities_in(capability))


@functools.cache
def _also_rejected(cls: type) -> Any:
    return type(f"Rejected{cls.__name__}", (Rejected, cls), {})


def outputs_of(output: Any) -> list[Any]:
    """The members of an ``output_type``."""
    inner = getattr(output, "outputs", output) if isinstance(output, NativeOutput | PromptedOutput) else output
    members = (
        inner
        if isinstance(inner, list | tuple)
        else get_args(inner)
        if get_origin(inner) in {Union, UnionType}
        else None
    )
    return [inner] if members is None else [each for member in members for each in outputs_of(member)]


async def _prepare_inner_run(original: Any, agent: Agent[Any, Any], *prompt: Any, **given: Any) -> Any:
    """A run inside a tool of any adapter, or inside a run with `Cleancut`, is made of steps, too."""
    outer, others = RUN.get(), [*(given.get("capabilities") or ())]
    if (rules := outer.rules if outer and in_turn() else rules_around()) is not None and not any(
        map(_is_durable, (agent.root_capability, *others))
    ):
        ours = Cleancut(stream=False)
        # A program that takes the open calls as the run's output decides on them itself.
        ours._rules, ours._asks = rules, DeferredToolRequests not in outputs_of(given.get("output_type") or agent.output_type)  # noqa: SLF001  # fmt: skip
        given["capabilities"] = [*others, ours]
        if outer and not given.get("run_id"):  # A UUID would depend on the task that pydantic-ai has started this in.
            given["run_id"] = f"{outer.ctx.run_id}/{next(outer.inner_runs)}"
    if rules is not None and not given.get("run_id"):
        past = given.get("message_history") or ()
        main = [*prompt, given.get("user_prompt"), past[-1:]]
        told = [given.get("instructions"), *pinned.prompts_of(agent)]
        also = agent.name, past, given.get("deps")
        subject = given.get("instructions"), given.get("deps"), agent.name, past
        definition = [agent, given.get("toolsets")]
        given["run_id"] = (
            await Naming("run").name(main, *also, subject=subject, settings=told, agent=definition) or None
        )
    return await original(agent, *prompt, **given)


async def _run(original: Any, *given: Any, **named: Any) -> Any:
    """No capability sees each result, since one around it may make a result of an error."""
    result = await original(*given, **named)
    await run_has_ended()
    return result


patch(AbstractAgent, "run", _run)
pinned.wrap_run_start(_prepare_inner_run)
