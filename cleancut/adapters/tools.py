"""A tool call as a step, and any agent of the cluster as a tool."""

# ruff: noqa: ANN401 - the arguments and results of any tool

from __future__ import annotations

import functools
import inspect
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Literal, TypeAlias, TypeVar, cast, get_args, overload

import msgspec

from cleancut.adapters.messages import Say
from cleancut.adapters.models import with_causes
from cleancut.adapters.turns import Work, awaited, in_turn
from participant import CallFailed, CallTimeout, Codec, NotDone, Rejected, current
from participant.agents.steps.arguments import values_bound_to
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol import LocalProtocolError
from protocol.errors import describe
from protocol.ids import agent_id

log = logging.getLogger("cleancut.adapters")

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

CutOff: TypeAlias = Literal["doubt", "tell", "repeat"]
"""What happens to a tool call that was cut off. ``doubt``: the turn waits until a person has settled the step. ``tell``:
the model gets `UNKNOWN` as the result. ``repeat``: the call is made again. Only such a tool can take steps, call agents
and ask questions, and only such a tool is stopped when its turn is cancelled."""
UNKNOWN: Final = "The call was interrupted. It may or may not have taken effect: check before you repeat it."
"""What the model is told of a tool call that was cut off."""
_RAISED_BY: Final = "raised by the tool "
_MADE_OF_STEPS: Final = "__cleancut_made_of_steps__"


def _checked(rule: object) -> CutOff:
    if rule not in get_args(CutOff):
        raise ValueError(f"cut_off is {rule!r}; it must be doubt, tell or repeat")
    return cast("CutOff", rule)


class ToolRules:
    """Reads the argument ``cut_off=`` that every adapter takes.

    Args:
        cut_off: One `CutOff` for all tools, or one for each name: ``{"search": "repeat", "*": "tell"}``. A tool that is not
            named has the rule of ``"*"``, or else ``doubt``.

    Raises:
        ValueError: A rule is none of the three.
    """

    def __init__(self, cut_off: CutOff | Mapping[str, CutOff] = "doubt") -> None:
        given = cut_off if isinstance(cut_off, Mapping) else {"*": cut_off}
        self._rules = {name: _checked(rule) for name, rule in given.items()}

    def of(self, name: str, function: object = None) -> CutOff:
        """The rule of a tool. Give its function if you can: one from `as_tool` or `once` is made of steps, so it is repeated."""
        if getattr(function, _MADE_OF_STEPS, False):
            return "repeat"
        return self._rules.get(name) or self._rules.get("*", "doubt")


def _settings(name: str, cut_off: CutOff, unknown: object, codec: Codec | None) -> dict[str, Any]:
    async def tell(_token: str) -> object:
        return unknown

    rules: dict[str, dict[str, Any]] = {"doubt": {}, "tell": {"resolve": tell}, "repeat": {"repeatable": True}}
    # The model chooses the name, and may choose one that no step can have.
    return {"name": f"tool {ascii(name)[1:-1][:100]}", "codec": codec, **rules[_checked(cut_off)]}


@contextmanager
def _noting_errors(name: str, cut_off: CutOff) -> Iterator[None]:
    try:
        yield
    except (NotDone, Rejected):
        raise
    except Exception as error:
        if cut_off == "doubt":
            error.add_note(_RAISED_BY + name)
        raise


def tool_failure(error: BaseException) -> Rejected | None:
    """What to raise if the framework's run has ended with the error of a tool under the rule ``doubt``. It has ``tool``.

    A further attempt could not call that tool again. It would wait for a person, and hold up the whole conversation.
    """
    for each in with_causes(error):
        for note in getattr(each, "__notes__", ()):
            if note.startswith(_RAISED_BY):
                tool = note.removeprefix(_RAISED_BY)
                log.warning(
                    "agent %s: tool %a has failed, so the message is rejected", current().self_id, tool, exc_info=each
                )
                return Rejected(f"tool {tool} has failed with {describe(each)}", tool=tool)
    return None


async def tool_step(
    name: str,
    call_id: str,
    arguments: object,
    run: Callable[[], Awaitable[T]],
    *,
    cut_off: CutOff = "doubt",
    unknown: object = UNKNOWN,
    codec: Codec | None = None,
) -> T:
    """Run one tool call as a step of the current turn, in a lane of its own. An error of the tool is raised as it is.

    Args:
        name: The tool's name.
        call_id: The id that the model has given the call. It must be the same when the turn runs again.
        arguments: As the model has given them, as plain data. People see them if the step is in doubt.
        run: Calls the tool.
        cut_off: See `CutOff`.
        unknown: The result under the rule ``tell``: `UNKNOWN` in the form that `run` returns.
        codec: For a result that cannot be saved as it is.
    """
    ctx, settings = current(), _settings(name, cut_off, unknown, codec)
    with ctx.lane(call_id), _noting_errors(name, cut_off):
        return cast("T", await awaited(ctx.step, Work(run).awaiting, arguments, call_id, **settings))


def tool_step_blocking(
    name: str,
    call_id: str,
    arguments: object,
    run: Callable[[], T],
    *,
    cut_off: CutOff = "doubt",
    unknown: object = UNKNOWN,
    codec: Codec | None = None,
) -> T:
    """`tool_step` for a thread and a plain function."""
    ctx, settings = current().blocking, _settings(name, cut_off, unknown, codec)
    with ctx.lane(call_id), _noting_errors(name, cut_off):
        return cast("T", ctx.step(Work(run).blocking, arguments, call_id, **settings))


async def approved(name: str, call_id: str, arguments: object) -> bool:
    """Ask a person whether a tool call may be made. The question is ``{"tool": name, "arguments": arguments}``."""
    ctx = current()
    with ctx.lane(call_id):
        return cast("bool", await awaited(ctx.ask, {"tool": name, "arguments": arguments}, answer=bool))


def _plain(tool: str, parameter: str, value: Any, objects: list[object]) -> Any:
    """An argument as plain data. What is none, such as a framework's context, counts by its class, and joins `objects`."""
    try:
        return msgspec.to_builtins(value, enc_hook=lambda model: model.model_dump(mode="json"), order="deterministic")
    except Exception:  # noqa: BLE001 - any object, with any code of its own
        warn_once(
            f"tool {tool}: its argument {parameter} is a {type(value).__name__} that is no plain data, so it does not tell "
            "one call from another. When a turn runs again, calls that differ only in it get their results by their "
            f"order. Pass an id or a dataclass, or write @once(ignore=({parameter!r},)) if it is a framework's context"
        )
        objects.append(value)
        return type(value).__name__


@overload
def once(function: F, /) -> F: ...
@overload
def once(*, cut_off: CutOff = "doubt", ignore: tuple[str, ...] = ()) -> Callable[[F], F]: ...
def once(function: Any = None, /, *, cut_off: CutOff = "doubt", ignore: tuple[str, ...] = ()) -> Any:
    """Make each call of a tool a step, in any framework. Put it below the framework's own decorator.

    A turn that runs again knows the call by its arguments, and gets the recorded result. The function may be ``async``. A
    plain one must be called in a thread. Outside of turns it is called as it is, and the log says so once.

    Args:
        function: The tool.
        cut_off: See `CutOff`.
        ignore: Parameters that differ from run to run, and do not say which call it is.
    """
    if function is None:
        return functools.partial(once, cut_off=_checked(cut_off), ignore=ignore)
    signature, name = inspect.signature(function), function.__name__
    settings = _settings(name, cut_off, UNKNOWN, None)
    if strangers := set(ignore) - set(signature.parameters):
        raise ValueError(f"once: {name} has no parameter {min(strangers)!r} to ignore")

    def prepared(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> tuple[Work, dict[str, Any]]:
        if TURN_CONTEXT.get() is None:
            warn_once(
                f"tool {name} is called outside of a turn, so it is no step. If a handler has led to the call, a thread "
                "between them has not copied the context variables: start it with contextvars.copy_context().run"
            )
        given = {
            key: each for key, each in signature.bind(*arguments, **keywords).arguments.items() if key not in ignore
        }
        objects = [*values_bound_to(function), *([given.pop("self")] if "self" in given else ())]
        counts = {key: _plain(name, key, value, objects) for key, value in given.items()}
        return Work(functools.partial(function, *arguments, **keywords), tuple(objects), function), counts

    async def awaiting(*arguments: Any, **keywords: Any) -> Any:
        ctx, (work, counts) = in_turn(), prepared(arguments, keywords)
        return await (work.awaiting() if ctx is None else awaited(ctx.step, work.awaiting, counts, **settings))

    def blocking(*arguments: Any, **keywords: Any) -> Any:
        ctx, (work, counts) = in_turn(), prepared(arguments, keywords)
        return work.blocking() if ctx is None else ctx.blocking.step(work.blocking, counts, **settings)

    tool = functools.wraps(function)(awaiting if inspect.iscoroutinefunction(function) else blocking)
    setattr(tool, _MADE_OF_STEPS, True)
    return tool


def as_tool(
    agent: str, description: str = "", *, name: str = "", timeout: float | None = None
) -> Callable[[str], Coroutine[Any, Any, str]]:
    """Make any agent of the cluster that takes `Say` a tool: ``async def ask_research(request: str) -> str``.

    Give the function to the framework like any other. A typed reply reaches the model as JSON. If the agent rejects the
    message, fails for good, is cancelled or takes too long, the model is told so.

    Args:
        agent: ``kind/name``. In ``"research/{name}"``, the name is that of the calling agent, so each conversation has its own.
        description: Tells the model what the agent is good for.
        name: Of the tool; default: ``ask_`` and the kind.
        timeout: Seconds; None: no limit, since the agent may wait for a person.

    Raises:
        IllegalName: `agent` is no agent id.
    """
    kind = agent_id(agent.replace("{name}", "name")).partition("/")[0]
    name = name or "ask_" + re.sub(r"\W", "_", kind)

    async def tool(request: str) -> str:
        if (ctx := in_turn()) is None:
            raise LocalProtocolError(
                f"tool {name} calls {agent}, which works only below a handler, and in no step that must not be repeated. "
                f"If an adapter runs the tool, give it cut_off={{{name!r}: 'repeat'}}"
            )
        target = agent.replace("{name}", ctx.self_id.partition("/")[2])
        try:
            reply = await awaited(ctx.call, target, Say(request), answer=Any, timeout=timeout)
        except (Rejected, CallFailed, CallTimeout) as error:
            return f"{target} has given no answer: {error}"
        return reply if isinstance(reply, str) else msgspec.json.encode(reply).decode()

    tool.__name__ = tool.__qualname__ = name
    tool.__doc__ = description or f"Ask the agent {kind}, and get its answer."
    setattr(tool, _MADE_OF_STEPS, True)
    return tool
