"""`BlockingContext`: what a handler with ``blocking=True`` gets as ``ctx``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from random import Random  # noqa: TID251 - the turn's own
from typing import Any, TypeVar, cast, overload

from participant.agents.context import Context
from participant.agents.steps.rules import DoubtfulStep

T = TypeVar("T")


class BlockingContext:
    """A `Context` for a handler that runs in a thread. `step`, `call`, `ask` and `in_doubt` return their results, without ``await``.

    Args:
        context: The turn's context.
        wait: Makes a call on the event loop, and blocks until its result is there.
    """

    def __init__(self, context: Context, wait: Callable[[Callable[[], Awaitable[Any]]], Any]) -> None:
        self._context = context
        self._wait = wait
        self.self_id = context.self_id
        self.message_id = context.message_id
        self.source = context.source
        self.attempt = context.attempt
        # These only add to lists of the turn, which nobody reads before its end.
        self.send = context.send
        self.after = context.after
        self.uuid = context.uuid
        self.lane = context.lane
        self.forget = context.forget
        self.emit = context.emit
        self.request_epoch = context.request_epoch

    @property
    def closed(self) -> bool:
        """Whether the turn is over, as after a rollback. A long computation can look here, and return early."""
        return self._context.closed

    @overload
    def step(self, function: Callable[..., Awaitable[T]], /, *arguments: Any, **settings: Any) -> T: ...  # noqa: ANN401 - as the function's
    @overload
    def step(self, function: Callable[..., T], /, *arguments: Any, **settings: Any) -> T: ...  # noqa: ANN401 - as the function's
    def step(self, function: Callable[..., Any], /, *arguments: Any, **settings: Any) -> Any:
        """As `Context.step`."""
        return self._wait(lambda: self._context.step(function, *arguments, **settings))

    def call(self, target: str, message: object, **settings: Any) -> Any:  # noqa: ANN401 - the other handler's own type
        """As `Context.call`."""
        return self._wait(lambda: self._context.call(target, message, **settings))

    def ask(self, question: object, **settings: Any) -> Any:  # noqa: ANN401 - of the type that `answer` names
        """As `Context.ask`."""
        return self._wait(lambda: self._context.ask(question, **settings))

    def now(self) -> datetime:
        """As `Context.now`."""

        async def read() -> datetime:
            return self._context.now()

        return cast("datetime", self._wait(read))

    def sleep(self, duration: float | str | timedelta) -> None:
        """As `Context.sleep`."""
        self._wait(lambda: self._context.sleep(duration))

    @property
    def random(self) -> Random:
        """As `Context.random`."""
        return self._context.random

    def in_doubt(self) -> tuple[DoubtfulStep, ...]:
        """As `Context.in_doubt`."""
        return tuple(self._wait(self._context.in_doubt))
