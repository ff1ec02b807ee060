"""Steps, calls and questions that are nested inside a step, as in a tool that runs a sub-agent. No I/O.

Rules:
    * A step that may be repeated (``idempotent``, ``repeatable``) can contain them. If it is interrupted, its function
      runs again and replays them. Once the step has an outcome, the function does not run again.
    * So can a step whose resolver is `WithSteps`. Its function runs again only if that, or an operator, allows it.
    * The function is to its step what a handler is to its turn: it has its own context, lanes, replay history and
      script. An adapter's step has no script, since it follows its framework's records.
    * Nested calls are in the turn's journal, under names that end with the step's id (`in_step`). So they never match
      anything outside the step, and do not count as unmatched when the step's own result is replayed.
    * The function ends with the turn, since it could record nothing afterwards. The turn's next run calls it again.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import msgspec

from participant.agents.context import Context
from participant.agents.messaging.outgoing import Placement, placement_of
from participant.agents.messaging.typed import Target, addressed
from participant.legacy.standing import is_of_earlier_release
from protocol.envelope import Timer
from protocol.errors import LocalProtocolError
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from concurrent.futures import Executor

    from participant.agents.context import SinkName
    from participant.agents.ports import StepPermit
    from participant.state.strict import StrictError

Held: TypeAlias = list[list[Any]]
"""Messages, timers and outputs as plain data, which a step can return."""


class EarlierNestedCalls(msgspec.Struct):
    """The nested calls that earlier runs started inside a turn's steps, by the id of the enclosing step."""

    names: dict[str, set[str]] = {}
    lanes: set[tuple[str, str]] = set()
    """The full name and the lane of each call."""
    acts: set[str] = set()
    """The steps that contain a question, or a step that must not be repeated."""
    has_legacy_records: bool = False
    """A release before 0.5.0 has recorded some of the calls."""
    has_called: bool = False
    """The turn has called an agent."""
    holds_for: set[str] = set()
    """The steps for which this is still accurate, because they have not run since it was read."""


class InnerContext(Context):
    """The context of one call of a step's function.

    Args:
        outer: The context of the turn, or of the enclosing step.
        step: The step's name.
        within: The step's id.
        begins: Called before the function's first step, call or question.
    """

    __slots__ = (
        "_begins",
        "before",
        "held",
        "input_scope",
        "is_programs_own",
        "is_unfinished",
        "outer",
        "permit",
        "pool",
        "release_thread",
        "repeats",
        "stays_awake",
        "step_name",
        "top",
        "within",
    )

    def __init__(self, outer: Context, step: str, within: str, begins: Callable[[], None]) -> None:
        host = outer.host
        message_id = outer._message_id  # noqa: SLF001 - of this class
        message = outer._message  # noqa: SLF001 - of this class
        super().__init__(host, bytes(message_id), outer.source, outer.attempt, outer.taken_in, message)
        self.turn_id = outer.turn_id
        self.first_turn_id = outer.first_turn_id
        self.commit_count = outer.commit_count
        self.carried = outer.carried
        self.outer = outer
        self.step_name = step
        self.within = within
        self.top: Context = top_of(outer)
        self._begins: Callable[[], None] | None = begins
        self.stays_awake = False
        """The turn must not sleep while this step runs."""
        self.input_scope: Any = None
        """The state with which adapters identify the calls nested in this step."""
        self.held: Held | None = None
        """See `hold_sends`."""
        self.release_thread: Callable[[], None] | None = None
        """Frees the step's thread slot, if it has one. See `release_threads`."""
        self.permit: StepPermit | None = None
        """The permit of a step that has a limit."""
        self.pool: Executor | None = None
        """Serves ``asyncio.to_thread`` for an async step that has reserved a thread."""
        self.repeats = True
        """False: the step must not be repeated."""
        self.is_programs_own = False
        """False: an adapter has made the step."""
        self.is_unfinished = False
        """The function has ended early and may be called again, so its threads and tasks must stop."""
        self.before: EarlierNestedCalls | None = None
        """None: the function has not taken steps before."""

    @property
    def cancelled(self) -> bool:
        return self.top.cancelled

    @property
    def has_script(self) -> bool:
        top = self.top
        if not self.is_programs_own or top.run is None or is_of_earlier_release(top.run.history):
            return False  # no earlier release has given a step a script
        return top.has_script or top.is_conversation

    def fail_turn(self, mistake: str) -> StrictError:
        return self.top.fail_turn(mistake)

    def use(self) -> InnerContext:
        """The function is about to take a step, or to do something else that is recorded."""
        self.check_open()
        if self._begins is not None:
            self._begins()
            self._begins = None
        return self

    def end(self) -> None:
        """Close the context. Dropping `_begins` keeps leftover tasks from holding the step's arguments in memory."""
        self.closed = True
        self._begins = None
        if self.run is not None:
            self.run.close()

    def check_open(self) -> None:
        """Raise if the function has returned, or the turn is over."""
        if self.closed:
            raise LocalProtocolError(
                f"agent {self.self_id}: the context was used after step {self.step_name}, or after its turn; "
                "what a step started must not outlive it"
            )

    def _refused(self, *_: object, **__: object) -> NoReturn:
        raise LocalProtocolError(
            f"agent {self.self_id}: cannot create a message, timer or output inside of step {self.step_name}: "
            "a finished step does not run again, so it would be lost after a crash. "
            "Return what the handler needs for it, or use ctx.call"
        )

    forget = request_epoch = _envelope = _refused

    def _holding(self) -> Held:
        if self.held is None:
            self._refused()
        self.check_open()
        return self.held

    def send(
        self,
        target: Target,
        message: object,
        *typed: object,
        task: bool | str | None = None,
        labels: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        intent: object = None,
    ) -> Any:  # noqa: ANN401 - the token of a new task, or None
        """Buffer a message if `hold_sends` was called, and raise otherwise."""
        held = self._holding()
        host = self.host
        target, message = addressed(target, message, typed)
        known = agent_id(target)
        if host.check_target is not None:
            host.check_target(host.id, known, message)
        content = list(host.registry.encode(message, host.id))
        if (task is None or task is False) and labels is None and headers is None:
            held.append(["send", str(known), content])
            return None
        return self._hold_placed(["task", str(known), content], placement_of(task, labels, headers))

    def _hold_placed(self, entry: list[Any], placement: Placement) -> str | None:
        held = self._holding()
        token = placement.task
        if token == "":
            # The message has no id until it is released.
            token = self._seed(f"task {len(held)}", "").hex()
        held.append([*entry, token, dict(placement.headers)])
        return token

    def is_unsent(self, token: str) -> bool:
        is_held = any(entry[0] in {"task", "placed timer"} and entry[-2] == token for entry in self.held or ())
        return is_held or self.outer.is_unsent(token)

    def set_timer(
        self, delay: int, content: tuple[str, int, bytes], timer: Timer | None, placement: Placement | None = None
    ) -> str | None:
        """Buffer a timer if `hold_sends` was called, and raise otherwise."""
        fields = [delay, list(content), msgspec.msgpack.encode(timer)]
        if placement is not None:
            return self._hold_placed(["placed timer", *fields], placement)
        self._holding().append(["timer", *fields])
        return None

    def emit(self, sink: SinkName | str, payload: object, *, intent: object = None) -> None:
        """Buffer an output if `hold_sends` was called, and raise otherwise."""
        held = self._holding()
        name = sink if isinstance(sink, str) else sink.name
        held.append(["emit", name, msgspec.to_builtins(payload, builtin_types=(bytes,), enc_hook=_dumped)])


def _dumped(model: Any) -> object:  # noqa: ANN401 - of pydantic
    if not hasattr(model, "model_dump"):
        raise TypeError(f"a {type(model).__name__} cannot be emitted")
    return model.model_dump()


def hold_sends(ctx: Context) -> Held:
    """Let the function of a step that may be repeated send messages, set timers and emit.

    They are only buffered in the returned list. Return the list with the function's result, and pass it to
    `release_sends` after the step. A replay of the turn then sends them again, although the function does not run.
    In any other context nothing changes, and the list stays empty.
    """
    held: Held = []
    if isinstance(ctx, InnerContext):
        ctx.held = held
    return held


def release_sends(ctx: Context, held: Held) -> None:
    """Send what `hold_sends` has collected. `ctx` is the handler's own."""
    for action, argument, content, *rest in held:
        if action == "send":
            ctx.sends.append(ctx._envelope(argument, tuple(content)))  # noqa: SLF001 - it is encoded already
        elif action == "task":
            ctx.send_placed(argument, tuple(content), Placement(rest[0], tuple(rest[1].items())))
        elif action == "placed timer":
            timer = msgspec.msgpack.decode(rest[0], type=Timer)
            ctx.set_timer(argument, tuple(content), timer, Placement(rest[1], tuple(rest[2].items())))
        elif action == "timer":
            ctx.set_timer(argument, tuple(content), msgspec.msgpack.decode(rest[0], type=Timer | None))
        else:
            ctx.emit(argument, content)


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


def without_permits(context: Context, wait: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap the wait for an agent or a person, so that the enclosing steps give up their permits meanwhile."""
    # The outermost step gets its permit back first, as when they started.
    for inner in reversed([*enclosing_steps(context)]):
        if inner.permit is not None:
            wait = partial(inner.permit.released_during, context, wait)
    return wait


def top_of(context: Context) -> Context:
    """The handler's own context."""
    return context.top if isinstance(context, InnerContext) else context
