"""Runs an agent to its end, and keeps its conversation as state."""

# ruff: noqa: ANN401 - the runner's options, and any context and output

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Final, Union, cast

import agents

from cleancut.adapters import NOT_MADE, UNKNOWN, Answer, Conversation, CutOff, Say, ToolRules, in_turn, refusal, verdict
from cleancut.adapters.models import noted_failure
from cleancut.adapters.pinned import program_of
from cleancut.adapters.recording.clients import watch_model_calls
from cleancut.adapters.settings import Configure, options_for
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes
from cleancut.openai_agents.items import message_of, output_for, waits
from cleancut.openai_agents.listing import list_team
from cleancut.openai_agents.pinned import FRAMEWORK
from cleancut.openai_agents.steps import RUN, Run, check, team
from participant import Agent, Context, handler, keyed, value
from participant.agents.steps.interruptions import Interruptions
from participant.state.warn_once import warn_once
from participant.state.workspace import Folder, as_field
from protocol import LocalProtocolError

_OPTIONS: Final = ("max_turns", "hooks", "run_config", "error_handlers")


def _in_steps(name: str, cut_off: Any, *, stream: bool) -> AbstractContextManager[None]:
    if in_turn() is None:
        raise LocalProtocolError(
            f"cleancut.openai_agents.{name} works only below a handler; elsewhere use Runner.{name}"
        )
    FRAMEWORK.warn_if_untested()
    return setting(RUN, Run(ToolRules(cut_off), stream, begun=False))


async def run(
    agent: agents.Agent[Any] | None = None,
    input: Any = None,  # noqa: A002 - as `Runner.run` calls it
    *,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    stream: bool = True,
    **options: Any,
) -> agents.RunResult:
    """`Runner.run` for a handler. Model requests and tool calls are steps, and approvals are questions.

    Args:
        agent: It is not changed. ``starting_agent=`` is the same.
        input: As for `Runner.run`.
        cut_off: What happens to a tool call that was cut off: one rule, or one for each tool's name.
        stream: Whether the model is asked for a stream, whose words go to the turn's listeners.
        options: Of `Runner.run`, such as ``context`` and ``max_turns``.

    Raises:
        Rejected: The model has refused a request, as `cleancut.adapters.refusal` says. The client's error is its cause.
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
    *given: Any, cut_off: CutOff | Mapping[str, CutOff] | None = None, stream: bool = True, **options: Any
) -> agents.RunResultStreaming:
    """`Runner.run_streamed` for a handler, with steps as in `run`. Its errors and interruptions are left to the handler.

    The events of a request come when that has ended. With `stream`, the turn's listeners get the words at once.
    """
    with _in_steps("run_streamed", cut_off, stream=stream):
        return agents.Runner.run_streamed(*given, **options)


def _closed(answers: list[Answer], durable: Run) -> list[dict[str, Any]]:
    """The items for the answers of a turn that has not ended well."""
    items: list[dict[str, Any]] = []
    for answer in answers:
        if answer.shown_only:
            items.append({"role": "assistant", "content": answer.text})
        elif answer.id and (answer.text or answer.calls):
            given, results = durable.answers[int(answer.id)][0], {call.id: call.result or "" for call in answer.calls}
            items.extend(each for each in given if each["type"] != "mcp_approval_request")
            for call in (each for each in given if waits(each, given)):
                text = results[call["call_id"]]
                items.append(output_for(call, text, ended=not text.startswith((UNKNOWN, NOT_MADE))))
    return items


def kind(
    name: str,
    agent: agents.Agent[Any],
    *,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    context: Callable[[Context], Any] | None = None,
    configure: Configure | None = None,
    sticky_handoffs: bool = True,
    stream: bool = True,
    history: bool | Callable[[str], str] = True,
    workspace: Folder | None = None,
    undo: int = 0,
    **options: Any,
) -> type[Agent]:
    """An agent class for ``Participant(hosts=[...])``. Each of its agents is one conversation, and takes `Say` and `History`.

    Args:
        name: The kind.
        agent: Gets the first message.
        cut_off: As for `run`.
        context: Makes the SDK's context for each message, from the turn's. What the run changes in it is kept.
        configure: A function, ``async`` or not, of the turn's `Context` and the settings of a `SayWith`. It returns
            `options` for that message, and may return its ``context``.
        sticky_handoffs: Whether the next message goes to the agent that answered last. With False, every message
            starts at `agent`, as in an application that always calls ``Runner.run(triage, ...)``.
        stream: As for `run`.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.
        workspace: A folder for each conversation, such as ``"./projects/{name}"``, whose content is its state. Tools
            find it with `cleancut.current_workspace`. It may also be a `cleancut.workspace`.
        undo: Each conversation can go back behind so many of its last messages, to edit one or to answer it again.
        options: ``max_turns``, ``hooks``, ``run_config`` and ``error_handlers`` of `Runner.run`.

    Raises:
        TypeError: An argument is of no use here.
        agents.UserError: A tool cannot be made durable, or two agents have one name.
    """
    FRAMEWORK.check()
    if not isinstance(agent, agents.Agent):
        raise TypeError(f"kind({name!r}, agent) takes an Agent of the OpenAI Agents SDK, not {agent!r}")
    if context is not None and not callable(context):
        raise TypeError(f"context= takes a function, so that each conversation has its own: lambda ctx: {type(context).__name__}(...)")  # fmt: skip
    if strangers := options.keys() - set(_OPTIONS):
        raise TypeError(f"kind() takes no {min(strangers)}=: it keeps the conversation itself, and passes on only {', '.join(_OPTIONS)}")  # fmt: skip
    rules = ToolRules(cut_off)
    check(team(agent, tools=True), rules, {})
    watch_model_calls()
    names = [each.name for each in team(agent)]
    if twice := [each for each in names if names.count(each) > 1]:
        raise agents.UserError(f"two agents are called {twice[0]!r}, so the next message could go to the wrong one")

    class Kind(Conversation, kind=name, history=history, undo=undo):
        if workspace is not None:
            files = as_field(workspace)
        items = value(list[dict[str, Any]], default=[])
        """What the model gets. A handoff's filter may leave out what `lines` has."""
        speaker = value(str, default="")
        changed = keyed(str, bytes)
        """Attributes of the context."""

        def __cleancut_program__(self) -> tuple[object, ...]:
            return type(self), *program_of(agent)

        @classmethod
        def __cleancut_interruptions__(cls) -> Interruptions | None:
            return list_team(agent, rules)

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            speaker = self._speaker() if sticky_handoffs else agent
            durable = Run(rules, stream, begun=False)
            settings = options | await options_for(ctx, say, configure, (*_OPTIONS, "context"))
            if speaker is not agent and agent.input_guardrails:
                # The runner asks only the guardrails of the agent that it starts with.
                config = settings.get("run_config") or {}
                given = config.get("input_guardrails") if isinstance(config, dict) else config.input_guardrails
                more = {"input_guardrails": [*(given or ()), *(each for each in agent.input_guardrails if each not in speaker.input_guardrails)]}  # fmt: skip
                settings["run_config"] = config | more if isinstance(config, dict) else replace(config, **more)
            if "context" not in settings:
                settings["context"] = context(ctx) if context else None
            made = settings["context"]
            Changes.apply(dict(self.changed.items()), made)
            watch, said = Changes(made), message_of(say)

            async def remember(answers: list[Answer] | None) -> None:
                self.changed.update(watch.found())
                self.items.extend([] if answers is None else [said, *_closed(answers, durable)])

            async with self.exchange(ctx, say, remember) as written:
                try:
                    with setting(RUN, durable):
                        result: Any = await agents.Runner.run(speaker, cast("Any", [*self.items, said]), **settings)
                except Exception as error:
                    guardrail = getattr(getattr(error, "guardrail_result", error), "guardrail", None)
                    if isinstance(error, agents.InputGuardrailTripwireTriggered):
                        # Neither the message nor the words that have got ahead of the guardrail may stay.
                        said = {"role": "user", "content": "[A guardrail has refused this message.]"}
                        durable.take_back()
                    # The runner wraps the error of a tool, which may do better at another attempt.
                    lasts = not (isinstance(error, agents.UserError) and error.__cause__)
                    if (told := verdict(error, lasting=(agents.AgentsException,) * lasts)) is None:
                        raise
                    vars(told).setdefault("guardrail", guardrail.get_name() if guardrail else "")
                    told.args = (f"the guardrail {guardrail.get_name()} has stopped the turn",) if guardrail else told.args  # fmt: skip
                    raise told from error if told is not error else error.__cause__
                for answer in (each for each in written.entries if isinstance(each, Answer) and each.id):
                    answer.text = durable.answers[int(answer.id)][1]
                if result.new_items and (last := result.new_items[-1]).type == "message_output_item":
                    text = agents.ItemHelpers.text_message_output(last)
                    if not durable.answers or text not in durable.answers[-1][1]:
                        written.answered(text)  # of an error handler
            # `to_input_list` copies all of the input. Unless a handoff's filter has changed the past, only the rest is needed.
            same = len(self.items) if result.input[: len(self.items)] == self.items else 0
            rest = copy.copy(result)
            rest.input = result.input[same:]
            self.items[same:] = rest.to_input_list(mode="normalized")
            self.changed.update(watch.found())
            self.speaker = result.last_agent.name
            return result.final_output

        def _speaker(self) -> agents.Agent[Any]:
            found = next((each for each in team(agent) if each.name == (self.speaker or agent.name)), None)
            if found is None:
                warn_once(f"kind {name}: no handoff(...) leads to {self.speaker!r}, so {agent.name!r} takes its conversations")  # fmt: skip
            return found or agent

    # A caller finds the class of a typed reply through this. With `object`, a text does not name the other classes.
    given = (each.output_type for each in team(agent))
    outputs = (getattr(each, "output_type", None) if isinstance(each, agents.AgentOutputSchemaBase) else each for each in given)  # fmt: skip
    Kind.on_say.__annotations__["return"] = Union[(object, *filter(None, outputs))]
    return Kind
