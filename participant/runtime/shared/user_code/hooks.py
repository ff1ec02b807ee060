"""Calls a program's hooks (`participant.hooks`), and keeps their errors away from turns and steps.

Otherwise a broken tracer could lose the result of a step that has happened. Hooks run with the turn's context
variables.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar, Token
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol, cast

import msgspec

from participant.agents.agent import Agent
from participant.agents.hosting.host import START_TYPE
from participant.agents.in_threads import THREAD_HOOKS, Work
from participant.agents.replay.ends import Cause
from participant.agents.scheduling.timers import is_tick
from participant.effects.entries import Kind, plain_name
from participant.hooks import Hook, StepInfo, ThreadInfo, TurnInfo, WaitInfo
from participant.runtime.base.part import Part
from participant.runtime.base.trace import current_trace
from participant.runtime.shared.user_code.exits import contained
from protocol.errors import ConfigError
from protocol.headers import Headers, without_trace

if TYPE_CHECKING:
    from participant.agents.hosting.turn import Turn
    from participant.agents.steps.rules import Call
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant.hooks")

WAITS: Final[ContextVar[Hooks | None]] = ContextVar("cleancut hooks of waits", default=None)
"""Set in every turn if the participant has ``wait`` hooks."""


class _Method(NamedTuple):
    name: str
    """Such as ``Timing.turn``."""
    call: Callable[[Any], AbstractContextManager[object]]


class Waited(Protocol):
    """The operation being awaited: a step or question (`call`), a call to an agent (`request`), or a sleep."""

    call: Call | None
    request: Envelope | None


_Entered = list[tuple[str, "AbstractContextManager[object]"]]


class Hooks(Part):
    """The hooks of one participant.

    Raises:
        ConfigError: An item is not a valid hook.
    """

    def __init__(self, hooks: object = ()) -> None:
        self.turn_hooks: list[_Method] = []
        self.step_hooks: list[_Method] = []
        self._wait_hooks: list[_Method] = []
        self._thread_hooks: list[_Method] = []
        self.instead: Callable[..., Callable[..., Any]] | None = None
        """In tests, returns the fake to call in place of a step's function (`participant.testing.stand_ins`)."""
        for hook in listed_hooks(hooks):
            if hasattr(type(hook), "__cleancut_instead__"):
                self.instead = cast("Any", hook).__cleancut_instead__
                continue
            if isinstance(hook, type):
                raise ConfigError("hooks", f"{hook.__name__} is a class; pass an instance: {hook.__name__}()")
            turn = _method(hook, "turn")
            step = _method(hook, "step")
            wait = _method(hook, "wait")
            # A hook may have an attribute of this name that is meant for something else.
            thread = _method(hook, "in_thread") if callable(getattr(hook, "in_thread", None)) else []
            if not (turn or step or wait or thread):
                raise ConfigError(
                    "hooks", f"{hook!r} must define at least one of the methods turn, step, wait and in_thread"
                )
            self.turn_hooks += turn
            self.step_hooks += step
            self._wait_hooks += wait
            self._thread_hooks += thread
        if self._wait_hooks:
            self.turn_hooks.append(_Method("waits", lambda _: nullcontext(WAITS.set(self))))
        if self._thread_hooks:
            self.turn_hooks.append(_Method("threads", lambda turn: nullcontext(self.bind(turn.agent, turn.handler))))
        self.incarnation: Callable[[], int] = int
        """Returns the current incarnation. Set by the participant."""
        self._open: dict[Turn, _Entered] = {}
        self._errors: Counter[str] = Counter()

    def statistics(self) -> dict[str, int]:
        return {"hook_errors": self._errors.total()}

    # --- turns --------------------------------------------------------------------------------------------------------

    def start(self, turn: Turn) -> Coroutine[Any, Any, None] | None:
        """Enter the turn hooks and call `Turn.start`. If that returns a coroutine, pass it to `finish`."""
        context = turn.context
        host = turn.context.host
        has_committed = context.commit_count and not context.is_workflow  # a new round repeats nothing
        info = TurnInfo(
            agent=context.self_id,
            handler=turn.handler_name,
            message=turn.message,
            message_id=context.message_id,
            source=context.source,
            attempt=context.attempt,
            headers=context.headers,
            origin=context.origin,
            internal=is_tick(turn.envelope)
            or (turn.envelope.type == START_TYPE and type(host.agent).on_start is Agent.on_start)
            or (host.restoring and type(host.agent).on_restored is Agent.on_restored),
            incarnation=self.incarnation(),
            again=bool(context.attempt > 1 or has_committed or host.journals.get(context.turn_id)),
        )
        before = current_trace()
        self._open[turn] = self._enter(self.turn_hooks, info)
        context.carried = _in_new_span(context.carried, before)
        try:
            coroutine = turn.start()
        except BaseException as error:
            self.end(turn, error)
            raise
        if coroutine is None:
            self.end(turn, None)
        return coroutine

    async def finish(self, turn: Turn, rest: Awaitable[None]) -> None:
        """Await the rest of a handler, and exit the hooks."""
        try:
            await rest
        except BaseException as error:
            self.end(turn, error)
            raise
        self.end(turn, None)

    def end(self, turn: Turn, error: BaseException | None) -> None:
        """Exit a turn's hooks. Idempotent. Call this with the turn's context variables."""
        end = None if turn.context.run is None else turn.context.run.end
        if end is not None and end.cause is Cause.NEXT_ROUND:
            error = None  # it has committed, and its handler exits only to start again
        elif turn.context.closed and not isinstance(error, asyncio.CancelledError):
            error = asyncio.CancelledError()  # the turn was abandoned, so the handler's outcome is irrelevant
        self._exit(self._open.pop(turn, []), turn.context.self_id, error)

    # --- steps --------------------------------------------------------------------------------------------------------

    def step(self, info: StepInfo) -> AbstractContextManager[None]:
        """Return a context manager that runs the step hooks around one attempt."""
        return self._around(self.step_hooks, info)

    # --- waits --------------------------------------------------------------------------------------------------------

    async def wait(self, agent: str, begun: Waited, work: Callable[[], Awaitable[Any]], *, again: bool) -> Any:  # noqa: ANN401 - the wait's own
        """Await a step, call or question inside the wait hooks. `again` is set during replay."""
        call = begun.call
        request = begun.request
        before = current_trace()
        if request is not None:
            info = WaitInfo(agent=agent, kind="call", name=request.type, target=request.target, again=again)
        elif call is not None:
            kind: Literal["step", "question"] = "step" if call.kind is Kind.STEP else "question"
            info = WaitInfo(agent=agent, kind=kind, name=plain_name(call.name), target="", again=again)
        else:
            return await work()  # a sleep
        with self._around(self._wait_hooks, info):
            if request is not None:
                begun.request = msgspec.structs.replace(request, headers=_in_new_span(request.headers, before))
            return await work()

    # --- threads ------------------------------------------------------------------------------------------------------

    def bind(self, agent: str, handler: str) -> Token[Any]:
        """Set `THREAD_HOOKS` for a turn or a read."""
        return THREAD_HOOKS.set(partial(self._in_thread, agent, handler) if self._thread_hooks else None)

    def _in_thread(self, agent: str, handler: str, kind: Work, step: str, work: Callable[[], Any]) -> Any:  # noqa: ANN401 - the work's own
        entered = self._enter(self._thread_hooks, ThreadInfo(agent=agent, kind=kind, name=plain_name(step) or handler))
        try:
            result = work()
        except BaseException as error:
            self._exit(entered, agent, error)
            raise
        self._exit(entered, agent, None)
        return result

    # --- internals ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _around(self, methods: list[_Method], info: StepInfo | WaitInfo) -> Iterator[None]:
        entered = self._enter(methods, info)
        try:
            yield
        except BaseException as error:
            self._exit(entered, info.agent, error)
            raise
        self._exit(entered, info.agent, None)

    def _enter(self, methods: list[_Method], info: TurnInfo | StepInfo | WaitInfo | ThreadInfo) -> _Entered:
        entered: _Entered = []
        for name, call in methods:
            try:
                manager = call(info)
                if not hasattr(manager, "__exit__"):
                    raise TypeError(f"it returned {manager!r}, which is not a context manager")  # noqa: TRY301 - logged below
                manager.__enter__()
            except (Exception, asyncio.CancelledError, SystemExit) as failure:  # noqa: BLE001 - the user's code
                self._failed(name, info.agent, failure)
            else:
                entered.append((name, manager))
        return entered

    def _exit(self, entered: _Entered, agent: str, error: BaseException | None) -> None:
        for name, manager in reversed(entered):
            try:
                if error is None:
                    manager.__exit__(None, None, None)
                else:
                    manager.__exit__(type(error), error, error.__traceback__)
            except (Exception, asyncio.CancelledError, SystemExit) as failure:  # noqa: BLE001 - the user's code
                if failure is not error:
                    self._failed(name, agent, failure)

    def _failed(self, name: str, agent: str, error: BaseException) -> None:
        if isinstance(error, SystemExit):
            error = contained(error)
        count = self._errors[name] = self._errors[name] + 1
        # A broken hook fails in each turn. The 1st, 10th, 100th error and so on are logged.
        if str(count).rstrip("0") == "1":
            log.error("hook %s failed (failure %d); agent %s continues without it", name, count, agent, exc_info=error)


def _in_new_span(headers: Headers, before: dict[str, str]) -> Headers:
    """If a hook started an OpenTelemetry span, make it the trace parent in the outgoing headers."""
    now = current_trace()
    return (*without_trace(headers), *now.items()) if now and now != before else headers


def listed_hooks(hooks: object) -> tuple[Any, ...]:
    """Validate the ``hooks`` setting. Raises `ConfigError`."""
    if not isinstance(hooks, Iterable) or isinstance(hooks, str):
        raise ConfigError("hooks", f"{hooks!r} is not a list; write hooks=[...]")
    return tuple(hooks)


def _method(hook: object, name: str) -> list[_Method]:
    """Return the named method as a one-item list, or an empty list if the hook does not override it."""
    method = getattr(hook, name, None)
    if method is None or getattr(method, "__func__", None) is getattr(Hook, name):
        return []
    label = f"{type(hook).__name__}.{name}"
    unwrapped = inspect.unwrap(method)
    if not callable(method):
        raise ConfigError("hooks", f"{label} is not a method")
    if inspect.iscoroutinefunction(unwrapped) or inspect.isasyncgenfunction(unwrapped):
        raise ConfigError("hooks", f"{label} is async, and a hook cannot await; write a plain def with @contextmanager")
    if inspect.isgeneratorfunction(method):
        raise ConfigError("hooks", f"{label} yields; put @contextlib.contextmanager above it")
    return [_Method(label, method)]
