"""The running turn, for code below the handler: `current` gives its context, and `watched` looks after its state."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, cast

from participant.agents.blocking import BlockingContext
from participant.agents.context import Context
from participant.agents.steps.rules import IN_STEP, INNER
from participant.state.fields import TURN_CONTEXT
from participant.state.in_step import StepWatch
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from participant.agents.hosting.host import AgentHost

T = TypeVar("T")

IN_THREAD: Final[ContextVar[BlockingContext | None]] = ContextVar("cleancut blocking turn", default=None)
"""What the blocking handler has got in whose thread the code runs."""


class _OnlyStreams:
    """What `current` gives to the function of a step that must not be repeated."""

    def __init__(self, context: Context, step: str) -> None:
        self.stream, self.blocking, self._step = context.stream, self, step

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise LocalProtocolError(
            f"current().{name} inside of step {self._step}: a finished step does not run again, so what it sent would be "
            "lost after a crash; give the function what it needs as arguments"
        )


def current() -> Context:
    """The ``ctx`` of the handler that has called this code, directly or through tasks.

    Below a handler with ``blocking=True`` it is that handler's `BlockingContext`. In the function of an
    ``idempotent`` or ``repeatable`` step, it takes steps, calls and asks, but sends nothing. In that of any other step
    it only streams.

    Raises:
        LocalProtocolError: No turn runs here, or the turn is over.
    """
    # What a step that must not be repeated has left running goes on, without steps.
    if (inner := INNER.get()) is not None and (not inner.closed or cast("Any", inner).repeats):
        inner.check_open()
        return inner
    context = TURN_CONTEXT.get()
    if not isinstance(context, Context):
        raise LocalProtocolError("current() outside of a turn: only code that a handler calls has a context")
    if step := IN_STEP.get():
        return cast("Context", _OnlyStreams(context, step))
    context.check_open()
    return cast("Context", IN_THREAD.get() or context)


def watched(
    step: str, call: Callable[[], Coroutine[Any, Any, T]], arguments: Iterable[object]
) -> Coroutine[Any, Any, T]:
    """A call of a step's function, with a warning if it changes the state of the running turn's agent."""
    context = TURN_CONTEXT.get()
    if not isinstance(context, Context) or context.run is None:
        return call()
    return StepWatch(cast("AgentHost", context.host).state, step, context.run.order).around(call, arguments)
