"""Calls a program's hooks (`participant.hooks`), and keeps their errors away from turns and steps."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import Counter
from collections.abc import Iterable
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from participant.hooks import Hook, StepInfo, TurnInfo
from participant.runtime.base.part import Part
from participant.runtime.turns.exits import contained
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterator
    from contextlib import AbstractContextManager

    from participant.agents.host import Turn

log = logging.getLogger("cleancut.participant.hooks")


class _Method(NamedTuple):
    name: str
    """Such as ``Timing.turn``."""
    call: Callable[[Any], AbstractContextManager[object]]


_Entered = list[tuple[str, "AbstractContextManager[object]"]]


class Hooks(Part):
    """The hooks of one participant.

    Raises:
        ConfigError: One of them is no hook.
    """

    def __init__(self, hooks: object = ()) -> None:
        self.of_turns: list[_Method] = []
        self.of_steps: list[_Method] = []
        for hook in listed_hooks(hooks):
            if isinstance(hook, type):
                raise ConfigError("hooks", f"{hook.__name__} is a class; give an object: {hook.__name__}()")
            turn, step = _method(hook, "turn"), _method(hook, "step")
            if not turn and not step:
                raise ConfigError("hooks", f"{hook!r} has neither a method turn nor a method step")
            self.of_turns += turn
            self.of_steps += step
        self._open: dict[Turn, _Entered] = {}
        self._errors: Counter[str] = Counter()

    def statistics(self) -> dict[str, int]:
        """See `Part`."""
        return {"hook_errors": self._errors.total()}

    # --- turns --------------------------------------------------------------------------------------------------------

    def start(self, turn: Turn) -> Coroutine[Any, Any, None] | None:
        """As `Turn.start`, inside of the hooks. Give a coroutine that it returns to `finish`."""
        context = turn.context
        info = TurnInfo(
            agent=context.self_id,
            handler=turn.handler_name,
            message=turn.message,
            message_id=context.message_id,
            source=context.source,
            attempt=context.attempt,
        )
        self._open[turn] = self._enter(self.of_turns, info)
        try:
            rest = turn.start()
        except BaseException as error:
            self.end(turn, error)
            raise
        if rest is None:
            self.end(turn, None)
        return rest

    async def finish(self, turn: Turn, rest: Awaitable[None]) -> None:
        """Await the rest of a handler, and leave the hooks."""
        try:
            await rest
        except BaseException as error:
            self.end(turn, error)
            raise
        self.end(turn, None)

    def end(self, turn: Turn, error: BaseException | None) -> None:
        """Leave the hooks of a turn, unless that was done. Call this with the turn's context variables."""
        if turn.context.closed and not isinstance(error, asyncio.CancelledError):
            error = asyncio.CancelledError()  # it was abandoned, so what the handler made of that does not count
        self._leave(self._open.pop(turn, []), turn.context.self_id, error)

    # --- steps --------------------------------------------------------------------------------------------------------

    @contextmanager
    def step(self, info: StepInfo) -> Iterator[None]:
        """The hooks around one call."""
        entered = self._enter(self.of_steps, info)
        try:
            yield
        except BaseException as error:
            self._leave(entered, info.agent, error)
            raise
        self._leave(entered, info.agent, None)

    # --- inside -------------------------------------------------------------------------------------------------------

    def _enter(self, methods: list[_Method], info: TurnInfo | StepInfo) -> _Entered:
        entered: _Entered = []
        for name, call in methods:
            try:
                manager = call(info)
                if not hasattr(manager, "__exit__"):
                    raise TypeError(f"it returned {manager!r}, which is no context manager")  # noqa: TRY301 - as its own errors
                manager.__enter__()
            except (Exception, asyncio.CancelledError, SystemExit) as failure:  # noqa: BLE001 - the user's code
                self._failed(name, info.agent, failure)
            else:
                entered.append((name, manager))
        return entered

    def _leave(self, entered: _Entered, agent: str, error: BaseException | None) -> None:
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
        # A broken hook fails in each turn. The 1st, 10th, 100th error and so on say enough.
        if str(count).rstrip("0") == "1":
            log.error(
                "hook %s has raised (error %d of it); agent %s goes on without it", name, count, agent, exc_info=error
            )


def listed_hooks(hooks: object) -> tuple[Any, ...]:
    """The setting ``hooks``. Raises `ConfigError`."""
    if not isinstance(hooks, Iterable) or isinstance(hooks, str):
        raise ConfigError("hooks", f"{hooks!r} is no list; write hooks=[...]")
    return tuple(hooks)


def _method(hook: object, name: str) -> list[_Method]:
    """A hook's method of this name, if it has one of its own."""
    method = getattr(hook, name, None)
    if method is None or getattr(method, "__func__", None) is getattr(Hook, name):
        return []
    shown, written = f"{type(hook).__name__}.{name}", inspect.unwrap(method)
    if not callable(method):
        raise ConfigError("hooks", f"{shown} is no method")
    if inspect.iscoroutinefunction(written) or inspect.isasyncgenfunction(written):
        raise ConfigError("hooks", f"{shown} is async, and a hook cannot await; write a plain def with @contextmanager")
    if inspect.isgeneratorfunction(method):
        raise ConfigError("hooks", f"{shown} yields; put @contextlib.contextmanager above it")
    return [_Method(shown, method)]
