"""Finds the turn for code that may also run without one, in a thread, or below a blocking handler."""

# ruff: noqa: ANN401 - the results of any tool and any model

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from participant import BlockingContext, Context, current
from participant.state.fields import TURN_CONTEXT

T = TypeVar("T")


def in_turn() -> Context | None:
    """`current` if steps can be taken here. None outside of turns, and inside a step that must not be repeated.

    Raises:
        LocalProtocolError: The turn that has started this code is over. What the code did now would not be recorded.
    """
    if not isinstance(TURN_CONTEXT.get(), Context):
        return None
    found: object = current()
    return cast("Context", found) if isinstance(found, Context | BlockingContext) else None


async def awaited(method: Callable[..., Any], /, *arguments: Any, **settings: Any) -> Any:
    """Await ``ctx.step``, ``ctx.call`` or ``ctx.ask``, also on an event loop that a blocking handler has started."""
    if isinstance(getattr(method, "__self__", None), BlockingContext):
        return await asyncio.to_thread(method, *arguments, **settings)
    return await method(*arguments, **settings)


@contextmanager
def setting(variable: ContextVar[T], to: T) -> Iterator[None]:
    """Give a context variable this value in the block."""
    before = variable.set(to)
    try:
        yield
    finally:
        with suppress(ValueError):  # the collector ends an abandoned turn in another context
            variable.reset(before)


class Work:
    """A step's function that is known by the step's arguments alone.

    Of a closure, all values would count. A framework's hold the whole conversation, and ids that differ in each run.

    Args:
        run: Does the work.
        objects: What tells it from another turn's step with the same arguments, such as the object of a method.
        function: The program's own function behind it, whose module is part of the step's code version.
        shown: What people see in place of the step's arguments, if those are only ids.
        topic: Of a repeatable step that is known by its input (`cleancut.adapters.inputs`).
        settings: The digest of such a step's settings.
    """

    __cleancut_catches_up__ = True
    """See `participant.runtime.execution.replay.cancellation`."""
    __cleancut_earlier_arguments__: tuple[object, ...] | None = None
    """The step's arguments as release 0.3.0 recorded them, if they differ."""

    def __init__(
        self,
        run: Callable[[], Any],
        objects: tuple[object, ...] = (),
        function: Callable[..., Any] | None = None,
        shown: str | None = None,
        topic: str = "",
        settings: bytes = b"",
    ) -> None:
        self.__cleancut_settings__ = settings
        self.__cleancut_by_input__ = bool(topic)
        self.__cleancut_shown__ = shown
        self._run = run
        self._objects = (*objects, topic) if topic else objects
        self._function = function

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return self._objects

    def __cleancut_function__(self) -> Callable[..., Any] | None:
        return self._function

    def blocking(self, *_: object) -> Any:
        """For a plain function."""
        return self._run()

    async def awaiting(self, *_: object) -> Any:
        """For one that returns an awaitable."""
        return await self._run()
