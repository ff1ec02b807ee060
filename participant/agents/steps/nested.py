"""Steps, calls and questions inside a step, as a tool makes them that is a sub-agent. Pure.

Rules:
    * Only a step that may be repeated (``idempotent``, ``repeatable``) can have them. If it is cut off, its function runs
      again, and finds what it had done. Once it has an end, the function does not run again.
    * So can a step whose resolver is `WithSteps`. Its function runs again only if that, or a person, says so.
    * The function is to its step what a handler is to its turn. It has a context, lanes and a trail of its own (P11).
    * What it does is in the journal of the turn, under names that end with the step's token (`in_step`). So these never
      match anything outside the step, and the turn does not miss them when it takes the step's recorded end.
    * It ends with the turn, since it could record nothing afterwards. The next run of the turn calls the function again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import msgspec

from participant.agents.context import Context
from protocol.envelope import Timer
from protocol.errors import LocalProtocolError
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Executor

    from participant.agents.context import SinkName

Held: TypeAlias = list[list[Any]]
"""Messages, timers and outputs as plain data, which a step can return."""


class Before(msgspec.Struct):
    """What was begun inside a turn's steps, by their tokens."""

    names: dict[str, set[str]] = {}
    acts: set[str] = set()
    """Those with a question, or a step that must not be repeated."""
    has_called: bool = False
    """The turn has called an agent."""
    holds_for: set[str] = set()
    """Those that have not run since this was read."""


class InnerContext(Context):
    """The context of one call of a step's function.

    Args:
        outer: Of the turn, or of the step around this one.
        step: The step's name.
        within: The step's token.
        begins: Called before the function's first step, call or question.
    """

    __slots__ = (
        "_begins",
        "before",
        "held",
        "outer",
        "pool",
        "release_thread",
        "repeats",
        "stays_awake",
        "step_name",
        "top",
        "within",
    )

    def __init__(self, outer: Context, step: str, within: str, begins: Callable[[], None]) -> None:
        host, message_id, message = outer.host, outer._message_id, outer._message  # noqa: SLF001 - of this class
        super().__init__(host, bytes(message_id), outer.source, outer.attempt, outer.taken_in, message)
        self.turn_id, self.committed, self.carried = outer.turn_id, outer.committed, outer.carried
        self.outer, self.step_name, self.within = outer, step, within
        self.top: Context = top_of(outer)
        self._begins: Callable[[], None] | None = begins
        self.stays_awake = False
        """The turn must not sleep while this step runs."""
        self.held: Held | None = None
        """See `hold_sends`."""
        self.release_thread: Callable[[], None] | None = None
        """Frees the step's thread slot, if it has one. See `release_threads`."""
        self.pool: Executor | None = None
        """Serves ``asyncio.to_thread`` for an async step that has reserved a thread."""
        self.repeats = True
        """False: the step must not be repeated."""
        self.before: Before | None = None
        """None: the function has not taken steps before."""

    @property
    def cancelled(self) -> bool:
        return self.top.cancelled

    def use(self) -> InnerContext:
        """The function is about to take a step, or to do something else that is recorded."""
        self.check_open()
        if self._begins is not None:
            self._begins()
            self._begins = None
        return self

    def end(self) -> None:
        """The function has returned, or is cut off. What it has left running must not keep its arguments in memory."""
        self.closed, self._begins = True, None
        if self.run is not None:
            self.run.close()

    def check_open(self) -> None:
        """Raise if the function has returned, or the turn is over."""
        if self.closed:
            raise LocalProtocolError(
                f"agent {self.self_id}: the context was used after step {self.step_name}, or after its turn; what a step "
                "started must not outlive it"
            )

    def _refused(self, *_: object, **__: object) -> NoReturn:
        raise LocalProtocolError(
            f"agent {self.self_id}: a message, timer or output inside of step {self.step_name}: a finished step does not "
            "run again, so it would be lost after a crash. Return what the handler needs for it, or use ctx.call"
        )

    forget = request_epoch = _envelope = _refused

    def _holding(self) -> Held:
        if self.held is None:
            self._refused()
        self.check_open()
        return self.held

    def send(self, target: str, message: object) -> None:
        """Refused, but see `hold_sends`."""
        held, host, known = self._holding(), self.host, agent_id(target)
        if host.check_target is not None:
            host.check_target(host.id, known, message)
        held.append(["send", str(known), list(host.registry.encode(message, host.id))])

    def set_timer(self, delay: int, content: tuple[str, int, bytes], timer: Timer | None) -> None:
        """Refused, but see `hold_sends`."""
        self._holding().append(["timer", delay, list(content), msgspec.msgpack.encode(timer)])

    def emit(self, sink: SinkName | str, payload: object) -> None:
        """Refused, but see `hold_sends`."""
        held, name = self._holding(), sink if isinstance(sink, str) else sink.name
        held.append(["emit", name, msgspec.to_builtins(payload, builtin_types=(bytes,), enc_hook=_dumped)])


def _dumped(model: Any) -> object:  # noqa: ANN401 - of pydantic
    if not hasattr(model, "model_dump"):
        raise TypeError(f"a {type(model).__name__} cannot be emitted")
    return model.model_dump()


def hold_sends(ctx: Context) -> Held:
    """Let the function of a step that may be repeated send messages, set timers and emit.

    All that only goes into the list that this returns. Return the list with the function's result, and give it to
    `release_sends` after the step. So it is sent again when the turn runs again, though the function does not run.
    In any other context nothing changes, and the list stays empty.
    """
    held: Held = []
    if isinstance(ctx, InnerContext):
        ctx.held = held
    return held


def release_sends(ctx: Context, held: Held) -> None:
    """Send what `hold_sends` has collected. `ctx` is the handler's own."""
    for what, to, content, *timer in held:
        if what == "send":
            ctx.sends.append(ctx._envelope(to, tuple(content)))  # noqa: SLF001 - it is encoded already
        elif what == "timer":
            ctx.set_timer(to, tuple(content), msgspec.msgpack.decode(timer[0], type=Timer | None))
        else:
            ctx.emit(to, content)


def enclosing_steps(context: Context) -> Iterator[InnerContext]:
    """The contexts of the steps in which code with this context runs, innermost first."""
    while isinstance(context, InnerContext):
        yield context
        context = context.outer


def release_threads(context: Context) -> None:
    """Stop counting the threads of the enclosing steps. They now wait for something that may need a thread itself."""
    for inner in enclosing_steps(context):
        if inner.release_thread is not None:
            inner.release_thread()


def top_of(context: Context) -> Context:
    """The handler's own context."""
    return context.top if isinstance(context, InnerContext) else context
