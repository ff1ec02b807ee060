"""Helpers for running steps from adapter code, which may be outside a turn, in a thread, or in a blocking handler."""

# ruff: noqa: ANN401 - the results of any tool and any model

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import Any, cast

from cleancut.adapters.identity.scope import CONTEXT_AT_START, watches_of_call
from cleancut.adapters.identity.watches import hiding_changes
from participant import BlockingContext, Context, current
from participant.agents.steps.identity import Identity
from participant.agents.steps.spec import StepSpec
from participant.state.fields import TURN_CONTEXT
from participant.state.strict import StrictError


def in_turn() -> Context | None:
    """Return `current` if steps can run here, or None outside a turn and inside a non-repeatable step.

    Raises:
        LocalProtocolError: The turn that started this code has ended, so further work would not be recorded.
    """
    if not isinstance(TURN_CONTEXT.get(), Context):
        return None
    context: object = current()
    return cast("Context", context) if isinstance(context, Context | BlockingContext) else None


def raise_swallowed_mistake() -> None:
    """Raise the turn's `StrictError`, which a framework or a thread may have swallowed."""
    turn = TURN_CONTEXT.get()
    if isinstance(turn, Context) and turn.calls is not None and isinstance(turn.calls.broken, StrictError):
        raise turn.calls.broken


def take_mistake() -> StrictError | None:
    """Remove and return the turn's `StrictError`, so that it can commit. The caller must then fail the turn again."""
    turn = TURN_CONTEXT.get()
    if not isinstance(turn, Context) or turn.calls is None or not isinstance(turn.calls.broken, StrictError):
        return None
    mistake = turn.calls.broken
    turn.calls.broken = None
    return mistake


async def awaited(method: Callable[..., Any], /, *arguments: Any, **settings: Any) -> Any:
    """Await ``ctx.step``, ``ctx.call`` or ``ctx.ask``, also on an event loop that a blocking handler has started."""
    if isinstance(getattr(method, "__self__", None), BlockingContext):
        return await asyncio.to_thread(method, *arguments, **settings)
    return await method(*arguments, **settings)


@contextmanager
def setting[T](variable: ContextVar[T], to: T) -> Iterator[None]:
    """Give a context variable this value in the block."""
    before = variable.set(to)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes an abandoned turn in another context
            variable.reset(before)


class Work:
    """Wraps a step's function so that only the step's arguments identify it.

    Normally a closure's values are compared as well. A framework's closures hold the whole conversation and random ids.

    Args:
        run: Does the work.
        objects: Distinguish it from another turn's step with the same arguments, such as a method's instance.
        function: The underlying user function, whose module is part of the step's code version.
        shown: The text to display instead of the step's arguments, if those are only ids.
    """

    def __init__(
        self,
        run: Callable[[], Any],
        objects: tuple[object, ...] = (),
        function: Callable[..., Any] | None = None,
        shown: str | None = None,
    ) -> None:
        self._watches = watches_of_call()
        self.spec = StepSpec(shown=shown, function=function, catches_up=True)
        self.__cleancut_step__ = self.spec
        self._run = run
        self._objects = objects

    def match_by_input(self, literal: str, identity: Identity | None = None) -> None:
        """Give this repeatable step only a record of the same input. `literal` is that input's `Digest.literal`."""
        self._objects = (*self._objects, literal)
        self.spec.by_input = True
        self.spec.identity = identity

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return self._objects

    def blocking(self, *_: object) -> Any:
        """Call a synchronous `run`."""
        with hiding_changes(self._watches.values()), setting(CONTEXT_AT_START, copy_context()):
            return self._run()

    async def awaiting(self, *_: object) -> Any:
        """Call `run`, and await its result."""
        with hiding_changes(self._watches.values()), setting(CONTEXT_AT_START, copy_context()):
            return await self._run()
