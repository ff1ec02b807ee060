"""The synchronous context: ``ctx`` in a handler with ``blocking=True``, and ``ctx.blocking`` in any other thread."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from random import Random  # noqa: TID251 - the turn's own
from threading import Lock  # noqa: TID251 - it is made for threads
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast, overload

from participant.agents.steps.rules import DoubtfulStep

if TYPE_CHECKING:
    from participant.agents.context import Context

T = TypeVar("T")
P = ParamSpec("P")


class BlockingContext:
    """A `Context` for code in a thread. `step`, `call`, `ask` and `in_doubt` return their results without ``await``.

    Args:
        context: The turn's context.
        wait: Runs a call on the event loop, and blocks until it returns.
        on_loop: Also create messages on the event loop. This is required unless the agent has blocking handlers,
            because other agents share one hasher for message ids.
    """

    def __init__(
        self,
        context: Any,  # noqa: ANN401 - a `Context`, whose module imports this one
        wait: Callable[[Callable[[], Awaitable[Any]]], Any],
        *,
        on_loop: bool = False,
    ) -> None:
        self._context: Context = context
        self._wait = wait
        self._on_loop = on_loop
        self._lock = Lock()
        turn = self._context
        self.self_id = turn.self_id
        self.message_id = turn.message_id
        self.source = turn.source
        self.input_token = turn.input_token
        self.origin = turn.origin
        self.headers = turn.headers
        self.planned = turn.planned
        self.is_call = turn.is_call
        # These only append to the turn's lists, which are not read until the turn ends.
        self.send = self._alone(turn.send)
        self.after = self._alone(turn.after)
        self.at = self._alone(context.at)
        self.every = self._alone(context.every)
        self.cancel_timer = self._alone(context.cancel_timer)
        self.uuid = self._alone(turn.uuid)
        self.lane = turn.lane
        self.stream = turn.stream
        self.forget = self._alone(turn.forget)
        self.emit = self._alone(turn.emit)
        self.request_epoch = self._alone(turn.request_epoch)

    def _alone(self, method: Callable[P, T]) -> Callable[P, T]:
        """Wrap a method so that only one thread runs it at a time."""

        def call(*arguments: P.args, **keywords: P.kwargs) -> T:
            if not self._on_loop:
                with self._lock:
                    return method(*arguments, **keywords)

            async def run() -> T:
                return method(*arguments, **keywords)

            return cast("T", self._wait(run))

        return call

    def __cleancut_parts__(self) -> tuple[()]:
        """Contexts are ignored when steps are compared on replay (`participant.agents.steps.objects`)."""
        return ()

    @property
    def blocking(self) -> BlockingContext:
        """This context, so that a tool can write ``current().blocking`` below any handler."""
        return self

    @property
    def attempt(self) -> int:
        """As `Context.attempt`."""
        return self._context.attempt

    @property
    def committed(self) -> int:
        """As `Context.committed`."""
        return self._context.committed

    def commit(self) -> None:
        """As `Context.commit`."""
        self._wait(self._context.commit)

    @property
    def closed(self) -> bool:
        """Whether the turn has ended, for example by a rollback. A long computation can poll this and return early."""
        return self._context.closed

    @property
    def cancelled(self) -> bool:
        """As `Context.cancelled`. The next step, call, question or sleep raises; without one, the turn is undone."""
        return self._context.cancelled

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
