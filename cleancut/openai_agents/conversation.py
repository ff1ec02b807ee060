"""The adapter's entry points, which run an OpenAI Agents SDK agent and store its conversation as agent state."""

# ruff: noqa: ANN401 - the runner's options, and any context and output

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Final, Union, cast

import agents

from cleancut.adapters import Answer, Conversation, CutOff, Say, ToolRules, in_turn, refusal, verdict
from cleancut.adapters.blocked import note_blocked
from cleancut.adapters.browser_tools import browser_tools_of
from cleancut.adapters.edge import Rejects, check_rejects
from cleancut.adapters.limits import with_limits
from cleancut.adapters.models import noted_failure
from cleancut.adapters.pinned import program_of
from cleancut.adapters.settings import Configure, forget_overridden, options_for
from cleancut.adapters.tool_names import KnownTools, check_rule_names
from cleancut.adapters.transcript import Transcript
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes
from cleancut.openai_agents.items import message_of, output_for, waits
from cleancut.openai_agents.listing import list_team
from cleancut.openai_agents.pages import with_browser_tools, with_edits
from cleancut.openai_agents.pinned import FRAMEWORK
from cleancut.openai_agents.steps import RUN, Run, check, team
from participant import Agent, Context, Limit, handler, keyed, value
from participant.agents.calls.errors import REPAIRABLE
from participant.agents.class_mistakes import report_class
from participant.agents.steps.interruptions import Interruptions
from participant.state.warn_once import warn_once
from participant.state.workspace import Folder, as_field
from protocol import LocalProtocolError, checks

_OPTIONS: Final = ("max_turns", "hooks", "run_config", "error_handlers")


def _in_steps(name: str, cut_off: Any, *, stream: bool | None) -> AbstractContextManager[None]:
    if in_turn() is None:
        raise LocalProtocolError(
            f"cleancut.openai_agents.{name} works only below a handler; elsewhere use Runner.{name}"
        )
    FRAMEWORK.warn_if_untested()
    return setting(RUN, Run(ToolRules(cut_off), declared_stream=stream, begun=False))


async def run(
    agent: agents.Agent[Any] | None = None,
    input: Any = None,  # noqa: A002 - as `Runner.run` calls it
    *,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    stream: bool | None = None,
    **options: Any,
) -> agents.RunResult:
    """`Runner.run` for a handler. Model requests and tool calls are steps, and approvals are questions.

    Args:
        agent: The agent, which is not modified. It may also be passed as ``starting_agent=``.
        input: As for `Runner.run`.
        cut_off: What happens to an interrupted tool call: one rule, or one per tool name.
        stream: Whether to request a stream from the model, and send its text to the turn's listeners. By default
            it does, unless the run or an agent of its handoffs has a guardrail or hooks, which may block the text.
        options: Options of `Runner.run`, such as ``context`` and ``max_turns``.

    Raises:
        Rejected: The model refused a request (see `cleancut.adapters.refusal`). The client's error is its cause.
        agents.UserError: Something cannot be made durable, such as ``session=`` or a `ComputerTool`.
    """
    if (agent := agent or options.pop("starting_agent", None)) is None or input is None:
        raise TypeError("run() needs an agent and its input")
    try:
        with _in_steps("run", cut_off, stream=stream):
            return await agents.Runner.run(agent, input, **options)
    except Exception as error:
        if noted_failure(error) and (refused := refusal(error)):
            raise refused from error
        raise


def run_streamed(
    *given: Any, cut_off: CutOff | Mapping[str, CutOff] | None = None, stream: bool | None = None, **options: Any
) -> agents.RunResultStreaming:
    """`Runner.run_streamed` with steps as in `run`. The handler must deal with its errors and interruptions.

    A request's events are delivered once it has finished. With `stream`, the turn's listeners get the text live.
    """
    with _in_steps("run_streamed", cut_off, stream=stream):
        return agents.Runner.run_streamed(*given, **options)


def _closed(answers: list[Answer], durable: Run) -> list[dict[str, Any]]:
    """Convert the closed transcript of a failed or cancelled turn into Responses API items."""
    items: list[dict[str, Any]] = []
    for answer in answers:
        if answer.shown_only:
            items.append({"role": "assistant", "content": answer.text})
        elif answer.id and (answer.text or answer.calls):
            output = durable.answers[int(answer.id)][0]
            if not (answer.text or answer.was_accepted):  # its text was withdrawn, or never checked
                output = [item for item in output if item["type"] != "message"]
            calls = {call.id: call for call in answer.calls}
            items.extend(item for item in output if item["type"] != "mcp_approval_request")
            for call in (item for item in output if waits(item, output)):
                closed = calls[call["call_id"]]
                items.append(output_for(call, closed.outcome(), ended=not closed.is_unfinished))
    return with_edits(items, durable.edits)


def _unreachable_targets(kind_name: str, first: agents.Agent[Any]) -> tuple[str, ...]:
    """Describe the hand-built handoffs whose agents cannot be found again for the next message."""
    members = team(first)
    names = {member.name for member in members}
    return tuple(
        f"kind {kind_name}: the Handoff to {handoff.agent_name!r} hides its agent, so the next message would go to "
        f"{first.name!r}. Build it with agents.handoff(), or pass sticky_handoffs=False"
        for member in members
        for handoff in member.handoffs
        if isinstance(handoff, agents.Handoff) and handoff.agent_name not in names
    )


def kind(
    name: str,
    agent: agents.Agent[Any],
    *,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    context: Callable[[Context], Any] | None = None,
    configure: Configure | None = None,
    sticky_handoffs: bool = True,
    stream: bool | None = None,
    history: bool | Callable[[str], str] = True,
    workspace: Folder | None = None,
    undo: int = 0,
    limits: Mapping[str, Limit | Sequence[Limit]] | None = None,
    priority: int = 0,
    rejects: Rejects = (),
    **options: Any,
) -> type[Agent]:
    """Return an agent class for ``Participant(hosts=[...])``. Each agent is a conversation with `Say` and `History`.

    Args:
        name: The kind's name.
        agent: The SDK agent that receives the first message.
        cut_off: As for `run`.
        context: Builds the SDK's context for each message from the turn's context. The run's changes to it are saved.
        configure: A function, ``async`` or not, of the turn's `Context` and the settings of a `SayWith`. It returns
            `options` for that message, and may return its ``context``.
        sticky_handoffs: Whether the next message goes to the agent that answered last. With False, every message
            starts at `agent`, as in an application that always calls ``Runner.run(triage, ...)``.
        stream: As for `run`.
        history: As for `Agent`: False, or a function that redacts secrets from a text.
        workspace: A folder per conversation, such as ``"./projects/{name}"``, whose content is saved as state. Tools
            find it with `cleancut.current_workspace`. It may also be a `cleancut.workspace`.
        undo: How many of its latest messages a conversation can undo, to edit one or to regenerate its reply.
        limits: The `cleancut.Limit` of its model requests, under ``"model"``, and those of its tools, by name.
        priority: When work has to wait, kinds with a higher number go first. Lower ones still get a share.
        rejects: The errors with which guardrails say "no". They reject the message, which is never retried.
        options: ``max_turns``, ``hooks``, ``run_config`` and ``error_handlers`` of `Runner.run`.

    Raises:
        TypeError: An argument is not supported.
        ValueError: `cut_off` or `limits` names a tool that no agent has.
        agents.UserError: A tool cannot be made durable, or two agents have the same name.
    """
    FRAMEWORK.check()
    check_rejects(rejects)
    _check_arguments(name, agent, context, options)
    rules = ToolRules(cut_off)
    check(team(agent, tools=True), rules, {})
    names = [member.name for member in team(agent)]
    if duplicates := [member for member in names if names.count(member) > 1]:
        raise agents.UserError(
            f"two agents are called {duplicates[0]!r}, so the next message could go to the wrong one"
        )

    def known_tools() -> KnownTools:
        return KnownTools(list_team(agent, ToolRules()), may_get_more=bool(_unreachable_targets(name, agent)))

    check_rule_names(name, rules.declared, known_tools)

    class Kind(Conversation, kind=name, history=history, undo=undo, priority=priority):
        if workspace is not None:
            files = as_field(workspace)
        items = value(list[dict[str, Any]], default=[])
        """The model's input. A handoff filter may remove items that `lines` still has."""
        speaker = value(str, default="")
        changed = keyed(str, bytes)
        """The encoded attributes of the SDK context that runs have changed."""
        configured = keyed(str, str)
        """With ``configure=``: the digests of the attributes of the last message's context, before any change."""
        _remembers_later = True

        def __cleancut_program__(self) -> tuple[object, ...]:
            return type(self), *program_of(agent)

        @classmethod
        def __cleancut_interruptions__(cls) -> Interruptions | None:
            return list_team(agent, rules)

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            speaker = self._speaker() if sticky_handoffs else agent
            durable = Run(rules, declared_stream=stream, begun=False)
            settings = options | await options_for(ctx, say, configure, (*_OPTIONS, "context"))
            if speaker is not agent and agent.input_guardrails:
                # The runner checks only the guardrails of its starting agent.
                inherited = [rail for rail in agent.input_guardrails if rail not in speaker.input_guardrails]
                settings["run_config"] = _with_input_guardrails(settings.get("run_config") or {}, inherited)
            if "context" not in settings:
                settings["context"] = context(ctx) if context else None
            sdk_context = settings["context"]
            if configure is not None:
                forget_overridden(sdk_context, self.changed, self.configured)
            Changes.apply(dict(self.changed.items()), sdk_context)
            watch = Changes(sdk_context)
            user_item = message_of(say)
            speaker = with_browser_tools(speaker, browser_tools_of(say))

            async def remember(answers: list[Answer] | None) -> None:
                self.changed.update(watch.found())
                self.items.extend([] if answers is None else [user_item, *_closed(answers, durable)])

            async with self.exchange(ctx, say, remember) as transcript:
                try:
                    with setting(RUN, durable):
                        result: Any = await agents.Runner.run(
                            speaker, cast("Any", [*self.items, user_item]), **settings
                        )
                except Exception as error:
                    if isinstance(error, agents.InputGuardrailTripwireTriggered):
                        # Drop both the message and any text that was streamed before the guardrail finished.
                        user_item = {"role": "user", "content": "[A guardrail has refused this message.]"}
                        durable.take_back()
                    # These results have not got past their guardrails.
                    for call_id in durable.guarded.keys() & durable.open.keys():
                        note_blocked(durable.open[call_id])
                    rejection = _rejection_for(error, rejects)
                    if rejection is None:
                        raise
                    raise rejection from error if rejection is not error else error.__cause__
                _complete_answers(transcript, durable, result)
            # `to_input_list` copies the whole input. Only new items are needed, unless a handoff filter changed it.
            same = len(self.items) if result.input[: len(self.items)] == self.items else 0
            rest = copy.copy(result)
            rest.input = result.input[same:]
            self.items[same:] = with_edits(rest.to_input_list(mode="normalized"), durable.edits)
            self.changed.update(watch.found())
            self.speaker = result.last_agent.name
            self._conclude(ctx, result.final_output)
            return result.final_output

        def _speaker(self) -> agents.Agent[Any]:
            speaker = next((member for member in team(agent) if member.name == (self.speaker or agent.name)), None)
            if speaker is None:
                warn_once(
                    f"kind {name}: no handoff(...) leads to {self.speaker!r}, so {agent.name!r} takes its conversations"
                )
            return speaker or agent

    # Callers find the class of a typed reply here. With `object` in the union, a text reply names no other class.
    output_types = (member.output_type for member in team(agent))
    outputs = (
        getattr(output, "output_type", None) if isinstance(output, agents.AgentOutputSchemaBase) else output
        for output in output_types
    )
    Kind.on_say.__annotations__["return"] = Union[(object, *filter(None, outputs))]
    if sticky_handoffs:
        for mistake in _unreachable_targets(name, agent):
            report_class(Kind, checks.HIDDEN_HANDOFF, mistake)
    return with_limits(Kind, limits, known_tools)


def _check_arguments(name: str, agent: object, context: object, options: Mapping[str, object]) -> None:
    """Raise `TypeError` for an argument that `kind` does not support."""
    if not isinstance(agent, agents.Agent):
        raise TypeError(f"kind({name!r}, agent) takes an Agent of the OpenAI Agents SDK, not {agent!r}")
    if context is not None and not callable(context):
        raise TypeError(
            "context= takes a function, so that each conversation has its own: "
            f"lambda ctx: {type(context).__name__}(...)"
        )
    if unknown := options.keys() - set(_OPTIONS):
        raise TypeError(
            f"kind() takes no {min(unknown)}=: it keeps the conversation itself, "
            f"and passes on only {', '.join(_OPTIONS)}"
        )


def _with_input_guardrails(config: Any, guardrails: list[Any]) -> Any:
    """Return a copy of a ``run_config``, which may be a dict, with further input guardrails."""
    given = config.get("input_guardrails") if isinstance(config, dict) else config.input_guardrails
    more = {"input_guardrails": [*(given or ()), *guardrails]}
    return config | more if isinstance(config, dict) else replace(config, **more)


def _rejection_for(error: Exception, rejects: Rejects) -> Exception | None:
    """Return the error with which a failed run rejects its message, or None if the turn is to be retried."""
    guardrail = getattr(getattr(error, "guardrail_result", error), "guardrail", None)
    # The runner wraps a tool's error in `UserError`, and a retry may fix that.
    is_permanent = not (isinstance(error, agents.UserError) and error.__cause__)
    rejection = verdict(error, lasting=(agents.AgentsException,) if is_permanent else (), rejects=rejects)
    if rejection is None:
        return None
    vars(rejection).setdefault("guardrail", guardrail.get_name() if guardrail else "")
    if guardrail:
        vars(rejection).pop(REPAIRABLE, None)  # a guardrail is the application's own decision
        rejection.args = (f"the guardrail {guardrail.get_name()} has stopped the turn",)
    return rejection


def _complete_answers(transcript: Transcript, durable: Run, result: Any) -> None:
    """Give the transcript the final texts of a run that has succeeded."""
    for answer in (entry for entry in transcript.entries if isinstance(entry, Answer) and entry.id):
        answer.text = durable.answers[int(answer.id)][1]
    if result.new_items and (last := result.new_items[-1]).type == "message_output_item":
        text = agents.ItemHelpers.text_message_output(last)
        if not durable.answers or text not in durable.answers[-1][1]:
            transcript.answered(text)  # an error handler produced it
