"""A kind of conversations with an agent of pydantic-ai, and the memory of its model."""

# ruff: noqa: ANN401 - the dependencies and outputs of any agent

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import partial, reduce
from operator import or_
from typing import Any, Final, get_origin, get_type_hints

import pydantic_ai as ai
from pydantic_ai.agent import AbstractAgent

from cleancut.adapters import NOT_MADE, Answer, Attachment, Conversation, CutOff, Say, ToolRules, verdict
from cleancut.adapters.pinned import program_of
from cleancut.adapters.recording.clients import watch_model_calls
from cleancut.adapters.settings import Configure, options_for
from cleancut.adapters.turns import setting
from cleancut.adapters.values import Changes
from cleancut.pydantic_ai.capability import Cleancut, outputs_of
from cleancut.pydantic_ai.listing import list_toolsets
from cleancut.pydantic_ai.memory import Memory
from cleancut.pydantic_ai.pinned import FRAMEWORK
from cleancut.pydantic_ai.steps import SHARED
from participant import Agent, Context, handler, keyed, value
from participant.agents.steps.interruptions import Interruptions
from participant.state.workspace import Folder, as_field

_OURS: Final = {"user_prompt", "message_history", "conversation", "deferred_tool_results", "run_id"}
_LASTING: Final = (ai.UnexpectedModelBehavior, ai.UsageLimitExceeded, ai.exceptions.RunCancelled, ai.UserError)
"""They rest on recorded answers, so a further attempt would end the same way."""
_URLS: Final[dict[str, Any]] = {"image": ai.ImageUrl, "audio": ai.AudioUrl, "video": ai.VideoUrl}


def _content(part: str | Attachment, model: object) -> Any:
    if isinstance(part, str):
        return part
    media = part.media_type if "*" not in part.media_type else ""
    more: Any = {"identifier": part.name or None, "vendor_metadata": {"detail": part.detail} if part.detail else None}
    if part.file_id:
        provider: Any = getattr(model, "system", None) or str(model).partition(":")[0].partition("-")[0]
        return ai.UploadedFile(part.file_id, provider, media_type=media or None, **more)
    if part.url.startswith("data:"):
        data = ai.BinaryContent.from_data_uri(part.url).data
        return ai.BinaryContent.narrow_type(ai.BinaryContent(data, media_type=part.media_type, **more))
    return _URLS.get(part.media_type.partition("/")[0], ai.DocumentUrl)(part.url, media_type=media or None, **more)


def _closed(so_far: list[ai.ModelMessage], past: list[ai.ModelMessage], answers: list[Answer]) -> list[ai.ModelMessage]:
    """The messages of a run that has not come to its end, in line with its closed transcript."""
    kept, given = [*(so_far or past)], [each for each in answers if not each.shown_only]
    accepted = [(each.text, [call.id for call in each.calls]) for each in given[-1:]]
    if kept and (last := kept[-1]).kind == "response" and kept[-1:] != past[-1:]:
        ids = [part.tool_call_id for part in last.parts if isinstance(part, ai.messages.BaseToolCallPart)]
        if [(last.text or "", ids)] != accepted:  # The run has not taken this answer, as at a limit of tokens.
            kept.pop()
    at = max((at for at, each in enumerate(kept) if each.kind == "response"), default=0)
    if given and (calls := getattr(kept[at], "tool_calls", ())):
        ends = {call.id: call for call in given[-1].calls}
        returned = (part for each in kept[at + 1 :] for part in each.parts if isinstance(part, ai.ToolReturnPart))
        own = {part.tool_call_id: part for part in returned if part.outcome != "interrupted" and not part.files}
        results = []
        for call in calls:
            end, part = ends.get(call.tool_call_id), own.get(call.tool_call_id)
            if part is None or end is None or end.reworded:
                part = ai.ToolReturnPart(call.tool_name, end.result if end else NOT_MADE, call.tool_call_id)
            results.append(part)
        kept[at + 1 :] = [ai.ModelRequest(results)]
    return [*kept, *(ai.ModelResponse([ai.TextPart(each.text)]) for each in answers if each.shown_only and kept)]


def kind(
    name: str,
    agent: AbstractAgent[Any, Any],
    *,
    deps: Any = None,
    configure: Configure | None = None,
    cut_off: CutOff | Mapping[str, CutOff] | None = None,
    stream: bool | None = None,
    history: bool | Callable[[str], str] = True,
    workspace: Folder | None = None,
    undo: int = 0,
    **run: Any,
) -> type[Agent]:
    """Make a class for ``Participant(hosts=[...])``, with one agent for each conversation. It takes `Say` and `History`.

    Args:
        name: Of the kind: ``"desk"`` gives the agents ``desk/ann``, ``desk/bob`` and so on.
        agent: It is not changed. If it has the capability `Cleancut`, give that `cut_off` and `stream`.
        deps: The dependencies of all conversations. Or a function, ``async`` or not, that makes them from each turn's
            `Context`: what tools change in these is kept for that conversation.
        configure: A function, ``async`` or not, of the turn's `Context` and the settings of a `SayWith`. It returns
            arguments of ``agent.run`` for that message, such as ``deps`` and ``model``.
        cut_off: As for `Cleancut`.
        stream: As for `Cleancut`.
        history: As for `Agent`: False, or a function that takes the secrets out of a text.
        workspace: A folder for each conversation, such as ``"./projects/{name}"``, whose content is its state. Tools
            find it with `cleancut.current_workspace`. It may also be a `cleancut.workspace`.
        undo: Each conversation can go back behind so many of its last messages, to edit one or to answer it again.
        run: More arguments of ``agent.run``, such as ``usage_limits``.

    Raises:
        TypeError: `agent` is no agent of pydantic-ai, or an argument cannot be given to it.
    """
    FRAMEWORK.check()
    if not isinstance(agent, AbstractAgent):
        raise TypeError(f"kind {name}: give it an Agent of pydantic_ai, not {type(agent).__name__}")
    allowed = inspect.signature(agent.run).parameters.keys() - _OURS
    if strangers := run.keys() - allowed:
        raise TypeError(f"kind {name}: {min(strangers)}= is no argument of agent.run that a kind can pass on")
    settings: dict[str, Any] = {
        key: given for key, given in (("cut_off", cut_off), ("stream", stream)) if given is not None
    }
    if (own := Cleancut.from_agent(agent)) and settings:
        raise TypeError(f"kind {name}: the agent has the capability Cleancut, so give {min(settings)}= to that")
    durability = [] if own else [Cleancut(**settings)]

    watch_model_calls()
    shared = (deps, set[str]())

    class Talk(Conversation, kind=name, history=history, undo=undo):
        if workspace is not None:
            files = as_field(workspace)
        messages = value(list[str], default=[])
        """What the model gets, as pydantic-ai writes it. A history processor may have shortened it."""
        changed = keyed(str, bytes)
        """What tools have changed in the conversation's own ``deps``."""
        _memory: Memory | None = None
        """The same as objects, from one turn to the next."""

        def __cleancut_program__(self) -> tuple[object, ...]:
            return type(self), *program_of(agent)

        @classmethod
        def __cleancut_interruptions__(cls) -> Interruptions | None:
            rules = own._rules if own else ToolRules(cut_off)  # noqa: SLF001 - this adapter's class
            return list_toolsets([*agent.toolsets, *(run.get("toolsets") or ())], rules)

        @handler
        async def on_say(self, ctx: Context, say: Say) -> Any:
            options = run | await options_for(ctx, say, configure, allowed)
            options["capabilities"] = [*(options.get("capabilities") or ()), *durability]
            model = options.get("model") or agent.model
            if "deps" in options:
                made = options.pop("deps")
            else:
                made = deps(ctx) if inspect.isroutine(deps) or isinstance(deps, partial) else deps
            made = await made if inspect.iscoroutine(made) else made
            private = None if made is deps else made
            Changes.apply(dict(self.changed.items()), private)
            # A run that fails may have changed the objects, so they are put back only with their texts.
            watch, memory, self._memory = Changes(private, "deps"), self._memory, None
            memory = memory if memory and memory.texts == self.messages else Memory(self.messages)
            past = [*memory.messages]

            def keep(messages: list[ai.ModelMessage]) -> None:
                same = memory.become(messages)
                self.messages[same:], self._memory = memory.texts[same:], memory
                self.changed.update(watch.found())

            async def remember(answers: list[Answer] | None) -> None:
                if answers is not None:
                    keep(_closed(so_far, past, answers))

            with ai.capture_run_messages() as so_far, setting(SHARED, shared):
                async with self.exchange(ctx, say, remember):
                    try:
                        prompt = [_content(part, model) for part in say.content] if say.parts else say.text
                        result = await agent.run(prompt, message_history=past, deps=made, **options)
                    except Exception as error:
                        if (told := verdict(error, lasting=_LASTING)) is None or told is error:
                            raise
                        raise told from error
            keep(result.all_messages())
            return result.output

    # A caller that has imported this class finds the classes of typed outputs here.
    outputs = (
        each for each in outputs_of(run.get("output_type") or agent.output_type) if each is not ai.DeferredToolRequests
    )
    Talk.on_say.__annotations__["return"] = reduce(or_, map(_returned, outputs))
    return Talk


def _returned(output: Any) -> Any:
    """The type of the values that an agent with this output returns."""
    if isinstance(output, ai.ToolOutput):
        return _returned(output.output)
    if inspect.isroutine(output):
        return get_type_hints(output).get("return", Any)
    return output if isinstance(output, type) or get_origin(output) else Any
