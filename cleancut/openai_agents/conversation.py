"""Runs an agent to its end, with approvals as questions, and keeps its conversation as state."""

# ruff: noqa: ANN401 - the runner's options, and any context and output

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Union, cast

import agents

from cleancut.adapters import CutOff, History, Line, Say, ToolRules, approved, in_turn, tool_failure
from cleancut.adapters.conversation import KeepsCalls
from cleancut.adapters.values import Changes
from cleancut.openai_agents.steps import RUN, Run, check_tools
from participant import Agent, Context, Rejected, current, handler, keyed, value
from participant.state.warn_once import warn_once
from protocol import LocalProtocolError

_OPTIONS: Final = ("max_turns", "hooks", "run_config", "error_handlers")


async def run(
    agent: agents.Agent[Any],
    input: str | list[Any],  # noqa: A002 - as `Runner.run` calls it
    *,
    cut_off: CutOff | Mapping[str, CutOff] = "doubt",
    stream: bool = True,
    **options: Any,
) -> agents.RunResult | agents.RunResultStreaming:
    """`Runner.run` for a handler. Model requests and tool calls are steps, and approvals are questions.

    Args:
        agent: It is not changed.
        input: As for `Runner.run`.
        cut_off: What happens to a tool call that was cut off: one rule, or one for each tool's name.
        stream: Whether the model is asked for a stream, whose words go to the turn's listeners.
        options: Of `Runner.run`, such as ``context`` and ``max_turns``.

    Raises:
        Rejected: The model has answered with a 4xx other than 408 and 429.
        agents.UserError: Something cannot be made durable, such as ``session=`` or a `ComputerTool`.
    """
    rules = ToolRules(cut_off)
    _check(agent, rules)
    return cast("agents.RunResult", await _finish(agent, input, Run(rules), options, stream=stream))


async def _finish(agent: agents.Agent[Any], given: Any, durable: Run, options: dict[str, Any], *, stream: bool) -> Any:
    if in_turn() is None:
        raise LocalProtocolError("cleancut.openai_agents.run works only below a handler; elsewhere use Runner.run")
    before = RUN.set(durable)
    try:
        while True:
            result: Any
            if stream:
                result = agents.Runner.run_streamed(agent, given, **options)
                names: dict[str, str] = {}
                async for event in result.stream_events():
                    if event.type == "run_item_stream_event":
                        for line in _lines([event.item], names):
                            if line.tool:
                                current().stream(line)
            else:
                result = await agents.Runner.run(agent, given, **options)
            if not result.interruptions:
                return result
            given = result.to_state()
            async with asyncio.TaskGroup() as group:
                answers = {call: group.create_task(_approved(call)) for call in result.interruptions}
            for call, answer in answers.items():
                (given.approve if answer.result() else given.reject)(call)
            options.pop("context", None)  # the state has it, with the approvals
    finally:
        with suppress(ValueError):  # the collector ends an abandoned turn in another context
            RUN.reset(before)


async def _approved(call: agents.ToolApprovalItem) -> bool:
    arguments = call.arguments
    with suppress(ValueError):
        arguments = json.loads(arguments or "{}")
    return await approved(call.name or "", call.call_id or "", arguments)


def _check(first: agents.Agent[Any], rules: ToolRules) -> None:
    """Refuse what cannot be made durable before anything is paid for. Each request is checked, too."""
    for agent in _team(first, tools=True):
        if any(cls.__name__ == "SandboxAgent" for cls in type(agent).__mro__):
            raise agents.UserError(f"{agent.name!r} is a SandboxAgent, whose workspace no snapshot holds")
        check_tools(agent.tools, rules)


def _team(first: agents.Agent[Any], *, tools: bool = False) -> list[agents.Agent[Any]]:
    """The agent and all that handoffs lead to; with `tools`, also the agents that are tools."""
    team = [first]
    for agent in team:
        inner = [getattr(tool, "_agent_instance", None) for tool in agent.tools if tools]
        for handoff in (*agent.handoffs, *filter(None, inner)):
            target: Any = handoff if isinstance(handoff, agents.Agent) else handoff._agent_ref and handoff._agent_ref()  # noqa: SLF001
            if target is not None and all(target is not each for each in team):
                team.append(target)
    return team


def _lines(items: list[Any], names: dict[str, str]) -> Iterator[Line]:
    """`names` has the tool of each call so far."""
    for item in items:
        raw = item.raw_item if isinstance(item.raw_item, dict) else dict(item.raw_item)
        if item.type == "message_output_item":
            yield Line("assistant", agents.ItemHelpers.text_message_output(item))
        elif item.type in {"tool_call_item", "handoff_call_item"}:
            name = names[raw.get("call_id", "")] = raw.get("name") or raw["type"]
            yield Line("call", raw.get("arguments") or "{}", name)
        elif item.type in {"tool_call_output_item", "handoff_output_item"}:
            output = raw.get("output")
            text = output if isinstance(output, str) else " ".join(part.get("text") or f"[{part['type']}]" for part in output or ())  # fmt: skip
            yield Line("result", text, names.get(raw.get("call_id", ""), "tool"))


def _rejection(error: agents.AgentsException) -> BaseException | None:
    """A retry would get the recorded answers, and end the same way. Only a tool that has raised may do better."""
    cause = error.__cause__
    if isinstance(error, agents.UserError) and cause is not None:
        return cause if isinstance(cause, Rejected) else None
    guardrail = getattr(getattr(error, "guardrail_result", error), "guardrail", None)
    name = guardrail.get_name() if guardrail else ""
    text = f"the guardrail {name} has stopped the turn" if name else f"{type(error).__name__}: {error}"
    return Rejected(text, error=type(error).__name__, guardrail=name)


def kind(
    name: str,
    agent: agents.Agent[Any],
    *,
    cut_off: CutOff | Mapping[str, CutOff] = "doubt",
    context: Callable[[Context], Any] | None = None,
    stream: bool = True,
    history: bool | Callable[[str], str] = True,
    **options: Any,
) -> type[Agent]:
    """An agent class for ``Participant(hosts=[...])``. Each of its agents is one conversation, and takes `Say` and `History`.

    Args:
        name: The kind.
        agent: Gets the first message. After a handoff, the next one goes to the agent that had the last word.
        cut_off: As for `run`.
        context: Makes the SDK's context for each message, from the turn's. What the run changes in it is kept.
        stream: As for `run`.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.
        options: ``max_turns``, ``hooks``, ``run_config`` and ``error_handlers`` of `Runner.run`.

    Raises:
        TypeError: An argument is of no use here.
        agents.UserError: A tool cannot be made durable, or two agents have one name.
    """
    if not isinstance(agent, agents.Agent):
        raise TypeError(f"kind({name!r}, agent) takes an Agent of the OpenAI Agents SDK, not {agent!r}")
    if context is not None and not callable(context):
        raise TypeError(f"context= takes a function, so that each conversation has its own: lambda ctx: {type(context).__name__}(...)")  # fmt: skip
    if strangers := options.keys() - set(_OPTIONS):
        raise TypeError(f"kind() takes no {min(strangers)}=: it keeps the conversation itself, and passes on only {', '.join(_OPTIONS)}")  # fmt: skip
    rules = ToolRules(cut_off)
    _check(agent, rules)
    names = [each.name for each in _team(agent)]
    if twice := [each for each in names if names.count(each) > 1]:
        raise agents.UserError(f"two agents are called {twice[0]!r}, so the next message could go to the wrong one")

    class Conversation(KeepsCalls, kind=name, history=history):
        lines = value(list[Line], default=[])
        items = value(list[dict[str, Any]], default=[])
        """What the model gets. A handoff's filter may leave out what `lines` has."""
        speaker = value(str, default="")
        changed = keyed(str, bytes)
        """Attributes of the context."""

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            self.reject_again(ctx)
            speaker, durable, settings = self._speaker(), Run(rules), dict(options)
            if speaker is not agent and agent.input_guardrails:
                # The runner asks only the guardrails of the agent that it starts with.
                config = settings.get("run_config") or {}
                given = config.get("input_guardrails") if isinstance(config, dict) else config.input_guardrails
                more = {"input_guardrails": [*(given or ()), *(each for each in agent.input_guardrails if each not in speaker.input_guardrails)]}  # fmt: skip
                settings["run_config"] = config | more if isinstance(config, dict) else replace(config, **more)
            settings["context"] = made = context(ctx) if context else None
            Changes.apply(dict(self.changed.items()), made)
            watch, said = Changes(made), {"role": "user", "content": say.text}
            try:
                result = await _finish(speaker, [*self.items, said], durable, settings, stream=stream)
            except agents.AgentsException as error:
                if (failed := tool_failure(error)) is not None:
                    self.changed.update(watch.found())
                    self._keep_calls(say.text, durable)
                    await self.commit_and_reject(ctx, failed)
                if (rejection := _rejection(error)) is None:
                    raise
                raise rejection from error
            except asyncio.CancelledError:
                if ctx.cancelled and durable.calls:
                    self.changed.update(watch.found())
                    self._keep_calls(say.text, durable)
                    await ctx.commit()
                raise
            items, known = result.to_input_list(mode="normalized"), len(self.items)
            if items[:known] == self.items:
                self.items.extend(items[known:])
            else:
                self.items = items
            self.lines.extend([Line("user", say.text), *_lines(result.new_items, {})])
            self.changed.update(watch.found())
            self.speaker = result.last_agent.name
            return result.final_output

        @handler(read_only=True)
        def on_history(self, _ctx: Context, _history: History) -> list[Line]:
            return self.lines

        def _speaker(self) -> agents.Agent[Any]:
            found = next((each for each in _team(agent) if each.name == (self.speaker or agent.name)), None)
            if found is None:
                warn_once(f"kind {name}: no handoff(...) leads to {self.speaker!r}, so {agent.name!r} takes its conversations")  # fmt: skip
            return found or agent

        def _keep_calls(self, text: str, durable: Run) -> None:
            """Neither the stop button nor an error undoes what tools have done, so the model must go on knowing of it."""
            self.items.append({"role": "user", "content": text})
            self.lines.append(Line("user", text))
            for call_id, (call, result) in durable.calls.items():
                self.items.append(
                    {"type": "function_call", "call_id": call_id, "name": call.tool, "arguments": call.text}
                )
                self.items.append({"type": "function_call_output", "call_id": call_id, "output": result.text})
                self.lines.extend((call, result))

    # A caller finds the class of a typed reply through this. With `object`, a text does not name the other classes.
    outputs = (
        each.output_type for each in _team(agent) if not isinstance(each.output_type, agents.AgentOutputSchemaBase)
    )
    Conversation.on_say.__annotations__["return"] = Union[(object, *filter(None, outputs))]
    return Conversation
