"""`Context`: what a handler may do besides changing its agent's state.

Sends, timers and outputs take effect when the turn commits, or not at all. Steps, calls and questions happen during
the turn. They are recorded, and their results are replayed if the turn runs again after a crash, rollback or retry.

A context is the documented API, and collects what its turn will commit. The rules behind its methods are elsewhere:
    * `participant.agents.messaging.outgoing` builds messages and outputs.
    * `participant.agents.scheduling` has timers and schedules.
    * `participant.agents.steps.options` validates steps and questions.
    * `participant.agents.ports` leads to the runtime, which does everything that waits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta, tzinfo
from functools import wraps
from random import Random  # noqa: TID251 - seeded by the turn
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol, TypeVar, Unpack, cast, overload
from uuid import UUID  # noqa: TID251 - made of the turn

import msgspec
from blake3 import blake3

from participant.agents.blocking import BlockingContext, CallOptions, SendOptions
from participant.agents.failures import doubtful_outputs
from participant.agents.failures.misuse import WorkflowHints
from participant.agents.failures.policies import Retry
from participant.agents.messaging import outgoing
from participant.agents.messaging.messages import encode_envelope
from participant.agents.messaging.outgoing import Encoded, Placement, placement_of
from participant.agents.messaging.requests import Request
from participant.agents.messaging.typed import (
    Arguments,
    AsyncHandler,
    M,
    PlainHandler,
    Startable,
    Target,
    addressed,
    workflow_start,
)
from participant.agents.persistence.code_digest import start_digest
from participant.agents.replay.lanes import LANE, Lane, Lanes
from participant.agents.scheduling.schedules import (
    CANCEL_TIMER_TYPE,
    checked_key,
    duration_ns,
    moment_ns,
    next_time,
    read_schedule,
)
from participant.agents.scheduling.timers import has_schedule
from participant.agents.steps.options import StepOptions, added_step_call, ask_call, limit_ns, step_call
from participant.agents.steps.rules import (
    BY_PLACE,
    DEFAULT_LIMIT,
    EVERYTHING,
    IN_STEP,
    INNER,
    NOT_GIVEN,
    REFUSE,
    DoubtfulStep,
    OnDiverged,
    TurnSteps,
    WithSteps,
    refuse_in_step,
)
from participant.agents.team import Team, TeamInSteps
from participant.state.encoding.message_id import PrintedId
from participant.state.in_step import STEP_WATCH
from participant.state.strict import StrictError
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.calls import UNDO_PREFIX
from protocol.control.tasks import TaskStatus
from protocol.envelope import BY_HANDLER, BY_START, OUTSIDE, START_TYPE, Envelope, Timer, priority_of
from protocol.errors import LocalProtocolError
from protocol.headers import CLEANUP, Headers, labels_in, visible_headers
from protocol.ids import AgentId, agent_id

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.agents.ports import Caller, Steps
    from participant.agents.replay.ports import Run
    from participant.agents.sagas.saga import Saga
    from participant.agents.steps.nested import InnerContext
    from participant.agents.steps.signatures import with_checked_added_arguments, with_checked_arguments
    from participant.agents.streaming import TurnSource
    from participant.agents.workflows.continuation import Continuation

    ContextHost = AgentHost
else:
    ContextHost = object  # the host imports this module, but `typing.get_type_hints` must work on `Context`
    Saga = object  # likewise, and it is loaded only by programs that use it

    def with_checked_arguments(step: F) -> F:
        """Only type checkers need the overloads of `participant.agents.steps.signatures`."""
        return step

    with_checked_added_arguments = with_checked_arguments


REQUESTS_MAX: Final = 16
REASON_LENGTH_MAX: Final = 200
PATCH_NAME_LENGTH_MAX: Final = 200
"""The name is repeated in each page of a turn's replay history."""

_NO_MESSAGE: Final = Envelope(b"", AgentId(""), AgentId(""), "", 0, b"")
_1970: Final = datetime(1970, 1, 1, tzinfo=UTC)

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Awaitable[Any]])


class CallSettings(NamedTuple):
    answer: Any
    timeout_ns: int | None
    diverged: str
    ends_with_wait: bool = False
    """See `CallNote.ends_with_wait`."""
    is_compensation: bool = False
    """A saga makes the call, so cancelling the task must not drop it."""


class SinkName(Protocol):
    """A sink, as far as an agent is concerned."""

    @property
    def name(self) -> str:
        """Unique in the cluster."""
        ...


class _NoWait:
    """Lets a call be written with ``await``, as in a workflow, or without, as in a plain handler."""

    def __await__(self) -> Generator[None]:
        yield from ()


def _from_anywhere[F: Callable[..., Awaitable[Any]]](method: F) -> F:
    """Make a method callable from any thread, and inside a step that contains nested steps."""

    @wraps(method)
    def anywhere(self: Context, /, *arguments: object, **keywords: object) -> Awaitable[Any]:
        caller = self.host.caller
        if caller is not None and caller.threads.is_other():
            return caller.threads.later(self, lambda: anywhere(self, *arguments, **keywords))
        return method(self.acting(), *arguments, **keywords)

    return cast("F", anywhere)


class Context(WorkflowHints):
    """What a handler gets as ``ctx``. It cannot be used after the handler has returned."""

    is_workflow = False
    """Internal: whether it is a `WorkflowContext`."""

    __slots__ = (
        "_blocking",
        "_lane",
        "_lanes",
        "_message",
        "_message_id",
        "_ordinal",
        "attempt",
        "bound_scope",
        "calls",
        "carried",
        "closed",
        "commit_count",
        "continuation",
        "epoch_requests",
        "first_turn_id",
        "forgets",
        "has_read_committed",
        "host",
        "input_token",
        "outputs",
        "run",
        "sends",
        "source",
        "streamed",
        "taken_in",
        "timers",
        "transcript",
        "turn_id",
    )

    transcript: Any
    """Internal: a conversation's live items (`cleancut.adapters.following`). It is unset in other turns."""
    bound_scope: Any
    """Internal: see `cleancut.adapters.identity.legacy`. It is unset until that module needs it."""

    within = ""
    """The id of the step that owns this context (`participant.agents.steps.nested`), or "" for a handler's context."""

    # One context is made for each message, so it must be cheap: positional arguments, and rare lists are made when
    # needed.
    def __init__(
        self,
        host: ContextHost,
        message_id: bytes,
        source: AgentId,
        attempt: int,
        taken_in: int = 0,
        message: Envelope = _NO_MESSAGE,
    ) -> None:
        self.host = host
        """Internal: the agent's host."""
        self._message = message
        self.taken_in = taken_in
        """See `Envelope.taken_in`."""
        self._message_id = message_id
        self.turn_id = message_id
        """See `Envelope.turn_id`."""
        self.continuation: Continuation | None = None
        """Internal: set if this turn continues a cancelled child workflow."""
        self.first_turn_id = b""
        """Internal: in that case it replaces `turn_id` in step ids and random values."""
        self.commit_count = 0
        """Internal: `committed`, for the runtime."""
        self.has_read_committed = False
        self.input_token = message.token
        """The idempotency key of the external input that is being handled or that started this call chain, or ""."""
        self.carried: Headers = message.headers
        """Internal: the headers to attach to outgoing messages."""
        self.streamed: TurnSource | None = None
        self.source = source
        """The agent that sent it; ``outside/ingest`` for outside input."""
        self.attempt = attempt
        """From 1. It is higher when the handler has raised before, and the failure policy tries again."""
        self.sends: list[tuple[Envelope, bytes]] = []
        """Messages that leave when the turn commits, in order."""
        self.closed = self.forgets = False
        self.calls: TurnSteps | None = None
        """Steps and questions of the turn; None: it has none."""
        self.run: Run | None = None
        self._lane: Lane | None = None
        self._lanes: Lanes | None = None
        self._blocking: BlockingContext | None = None
        self.timers: list[tuple[int, Envelope, bytes]] | tuple[()] = ()
        """Delay in nanoseconds, and what then goes into this agent's own mailbox."""
        self.outputs: list[tuple[bytes, str, bytes]] | tuple[()] = ()
        """Id, sink and encoded payload of each output, in order."""
        self.epoch_requests: list[str] | tuple[()] = ()
        """Reasons why this turn wants an epoch."""
        self._ordinal = 0

    # --- the message being handled ------------------------------------------------------------------------------------

    @property
    def self_id(self) -> AgentId:
        """This agent."""
        return self.host.id

    @property
    def message_id(self) -> bytes:
        """Id of the message being handled: the same whenever it is handled again. It prints as hexadecimal digits."""
        return PrintedId(self.first_turn_id or self._message_id)

    @property
    def committed(self) -> int:
        """How often `commit` has taken effect for this message, in this run of the handler and in earlier ones."""
        self.has_read_committed = True
        return self.commit_count

    @property
    def headers(self) -> Mapping[str, str]:
        """The message's headers, with lower-case names. They propagate to this turn's sends, calls and timers."""
        return MappingProxyType(visible_headers(self._message.headers))

    @property
    def labels(self) -> Mapping[str, str]:
        """The message's labels: those of its task, and any that a `send` has added. They propagate as headers do."""
        return MappingProxyType(labels_in(self._message.headers))

    @property
    def origin(self) -> str:
        """The token of this turn's task: usually that of the input which caused it, or else its id. It may be ""."""
        return self._message.origin

    @property
    def is_call(self) -> bool:
        """Whether the message is a call, so that an agent or an external caller receives the reply or rejection."""
        return self._message.is_call

    @property
    def planned(self) -> datetime | None:
        """The time, in UTC, for which a schedule or `at` has planned this message; None for any other message.

        If one message covers several missed times, this is the earliest.
        """
        timer = self._message.timer
        return _1970 + timedelta(microseconds=timer.at // 1000) if timer is not None and timer.at else None

    @property
    def cancelled(self) -> bool:
        """Whether somebody has cancelled this turn (`Participant.cancel`), and its wait has raised ``CancelledError``.

        That error has other causes too, such as a shutdown, after which the turn runs again. So clean up only if this
        is set.
        """
        return self.run is not None and self.run.cancelled and not self.closed

    # --- effects of the commit: messages, timers and outputs ----------------------------------------------------------

    @overload
    def send(self, target: str, message: object, **options: Unpack[SendOptions]) -> Any: ...  # noqa: ANN401
    @overload
    def send(
        self, handler: PlainHandler[M, object], name: str, message: M, /, **options: Unpack[SendOptions]
    ) -> Any: ...  # noqa: ANN401
    def send(
        self,
        target: Target,
        message: object,
        *typed: object,
        task: bool | str | None = None,
        labels: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        intent: object = EVERYTHING,
    ) -> Any:
        """Send a message to an agent anywhere in the cluster.

        It is sent when the turn commits; messages to one agent keep their order. The message is encoded now, so later
        changes of the object have no effect. ``send(Account.on_deposit, "ann", message)`` lets type checkers check it.

        Args:
            target: ``kind/name``.
            message: A dataclass, a msgspec Struct or a pydantic model.
            typed: The message, if a handler and the agent's name come first.
            task: True starts a new task with this message, and a string also gives it that token.
                It inherits only the trace context. False keeps it in this turn's task, with that task's labels and
                headers. The default is False, unless `labels` or `headers` is given.
            labels: The labels of the new task. With ``task=False`` they are added to the inherited ones.
            headers: Likewise.
            intent: In a workflow, what must be the same in a replay; default: the whole message. A deploy may change
                the rest, and the message is not sent again.

        Returns:
            The token of the new task, or None if the message starts none.

        Raises:
            IllegalName: `target` is not a valid agent id.
            Refused: No participant hosts or takes the target's kind, or too many messages wait for agents that nobody
                hosts. If you do not catch it, the turn runs again when the target is there.
            Unsavable: A part of the message cannot be saved.
            LimitExceeded: Too long, or too many in one turn.
        """
        if typed or not isinstance(target, str):
            target, message = addressed(target, message, typed)
        host = self.host
        try:
            known = host.checked_targets.get(target)
        except TypeError:
            raise TypeError('the agent comes first, and then the message: ctx.send("kind/name", message)') from None
        if known is None:
            known = outgoing.check_target(self, target, message)
        if (task is None or task is False) and labels is None and headers is None:
            self.sends.append(self._envelope(known, host.registry.encode(message, host.id)))
            return None
        return self.send_placed(known, host.registry.encode(message, host.id), placement_of(task, labels, headers))

    def start(
        self,
        workflow: type[Startable[*Arguments]],
        name: str,
        /,
        *arguments: *Arguments,
        labels: Mapping[str, str] | None = None,
    ) -> Awaitable[object]:
        """Start a workflow when the turn commits, as a task of its own with this turn's labels and `labels`.

        `name` is an idempotency key, as in `Client.start`. ``await`` is optional, and there is no result: let the
        workflow send one back.
        """
        agent, message = workflow_start(workflow, name, *arguments)
        self.send(agent, message, task=agent, labels={**self.labels, **(labels or {})})
        return _NoWait()

    def after(
        self,
        seconds: float | str | timedelta,
        message: object,
        *,
        key: str | None = None,
        task: bool | str = False,
        labels: Mapping[str, str] | None = None,
    ) -> Any:  # noqa: ANN401 - as `send`
        """Send a message to this agent itself, later. The timer is durable: each cut records the time that is left.

        Args:
            seconds: Counted from the end of the turn: a number, a `timedelta`, or a string such as ``"30m"``.
            message: As for `send`.
            key: The timer replaces this agent's timer with the same key, and `cancel_timer` can end it.
            task: As for `send`. A timer that serves several tasks needs its own, or cancelling this one deletes it.
            labels: The labels of the new task, or else labels to add to the inherited ones.

        Returns:
            The token of the new task, or None if the timer starts none.

        Raises:
            ValueError: The duration is not between 0 seconds and a century.
            Unsavable: As for `send`.
        """
        delay = duration_ns("after", seconds)
        timer = None if key is None else Timer(self._own_key(key))
        return self._set_once(delay, message, timer, task, labels)

    def at(
        self,
        when: datetime,
        message: object,
        *,
        key: str | None = None,
        task: bool | str = False,
        labels: Mapping[str, str] | None = None,
    ) -> Any:  # noqa: ANN401 - as `send`
        """Like `after`, but at a point in time. If that time has passed, the message is delivered immediately.

        Raises:
            ValueError: `when` has no time zone, or is more than a century away.
        """
        timer = Timer("" if key is None else self._own_key(key), moment_ns(when, self.wall()))
        return self._set_once(0, message, timer, task, labels)

    def every(
        self, schedule: float | str | timedelta, message: object, *, zone: str | tzinfo = "UTC", key: str | None = None
    ) -> str:
        """Send a message to this agent itself on a recurring schedule. Missed times are coalesced into one message.

        The schedule is saved, and does not change with the code. To follow the code, declare it on the class with
        `every`.

        Args:
            schedule: A cron expression, such as ``"0 9 * * 1-5"``, or a duration as for `after`.
            message: As for `send`.
            zone: The time zone of a cron expression, such as ``"Europe/Berlin"``.
            key: As for `after`. By default it is derived from the other arguments, so repeating the call adds nothing.

        Returns:
            The key, for `cancel_timer`.

        Raises:
            ValueError: The schedule or the time zone is invalid.
        """
        rule = read_schedule(schedule, zone)
        content = self.host.registry.encode(message, self.host.id)
        self.check_timer(content)
        if key is None:
            key = f"every {blake3(msgspec.msgpack.encode((rule, content))).hexdigest(length=8)}"
        if self.host.restoring and has_schedule(self.host, self.timers, self._own_key(key), rule, content):
            # Setting it again would drop the time for which the agent has woken, or one that it has missed.
            self._envelope(self.host.id, content)  # later messages get the same ids either way
            return key
        now = self.wall()
        at_start = self._message.type == START_TYPE
        cls: type = type(self.host.agent)
        by = BY_START + start_digest(cls) if at_start else BY_HANDLER
        self.set_timer(0, content, Timer(self._own_key(key), next_time(rule, now, now), rule, set_by=by))
        return key

    def cancel_timer(self, key: str) -> None:
        """End the timer or schedule with this key, if there is one, when the turn commits.

        Its message is not delivered, even if it is already due and waiting in the mailbox.
        """
        self.set_timer(0, (CANCEL_TIMER_TYPE, 1, b"\xc0"), Timer(self._own_key(key)))

    def emit(self, sink: SinkName | str, payload: object, *, intent: object = EVERYTHING) -> None:
        """Send an output to an external sink. It is delivered once, when it can no longer be rolled back.

        The output is part of the turn: if the turn raises, it is dropped. Otherwise it waits until the epoch that
        contains this turn is committed (with turn durability: until the turn is logged). Crashes and rollbacks do not
        lose it. One agent's outputs reach a sink in the order in which they were emitted.

        Args:
            sink: One of the participant's sinks, or its name.
            payload: Plain data (None, bool, int, float, str, bytes, list, dict). Also an instance of a dataclass,
                msgspec Struct or pydantic model, which becomes a map. It is encoded now.
            intent: As for `send`.

        Raises:
            ConfigError: The participant has no such sink.
            Unsavable: A part of the payload cannot be saved.
            LimitExceeded: Too long, or too many in one turn.
            Overloaded: Too many outputs wait already, because no epoch commits or a sink takes none. Do not catch it:
                the turn is undone, and runs again when there is room, however long that takes.
        """
        if self.closed or self.calls is not None:
            self._check_outside_step("ctx.emit")
        name = sink if isinstance(sink, str) else sink.name
        output = outgoing.new_output(self, name, payload)
        outputs = self.outputs = self.outputs or []
        outputs.append(output)

    def forget(self) -> None:
        """Delete this agent when the turn commits, with its state, timers, dead letters and messages to itself.

        The turn's other messages, its outputs and its answer are still sent. The next message creates a new agent.

        Raises:
            LocalProtocolError: This is not an on-demand agent, or this is its ``on_start``.
        """
        self._check_outside_step("ctx.forget")
        if why := self.host.forget_refused():
            raise LocalProtocolError(f"agent {self.self_id} cannot be forgotten: {why}")
        self.forgets = True

    def request_epoch(self, reason: str) -> None:
        """Ask the coordinators for an epoch once this turn has committed."""
        self.check_open()
        requests = self.epoch_requests = self.epoch_requests or []
        if len(requests) < REQUESTS_MAX:
            requests.append(str(reason)[:REASON_LENGTH_MAX])

    @_from_anywhere
    def commit(self) -> Coroutine[Any, Any, None]:
        """End this turn and begin the next one for the same message, without leaving the handler. Await it.

        State, sends, timers and outputs take effect, and the turn's finished steps are discarded. The caller keeps
        waiting, and no other message is handled in between. After a crash, a rollback, a move or a failed attempt, the
        handler restarts from the top with the state of the last commit. It must work out where to resume from that
        state, or from `committed`. If it repeats a committed side effect instead, it gets the recorded result or an
        error, as far as its records show that. The commit waits for any steps, questions, calls or `sleep` in the
        turn's other tasks.

        Raises:
            Unsavable: A part of the state cannot be saved. Nothing has taken effect.
            Parking: An earlier run completed a step that this run has not reached. The turn is parked.
            LocalProtocolError: Inside a step or a `saga` block, after `forget`, or after the turn.
        """
        if self.within or IN_STEP.get():
            raise LocalProtocolError(
                f"agent {self.self_id}: ctx.commit() inside of step {IN_STEP.get()} would end the step's own turn; "
                "commit in the handler, or call the function without ctx.step"
            )
        return self._caller_for("commit()").commit(self)

    def write_off(self) -> Awaitable[None]:
        """Declare that the turn may be rejected or cancelled, although its side effects so far stand.

        Call it when you have undone them by hand, or if the state need not show them. Without it, such an ending stops
        the agent. Later side effects are not covered. The ending still drops the turn's changes and messages, so undo
        with a step or a call, and not with `send`. It may be written with or without ``await``.

        In a step's function, it covers the side effects inside that step, which may then raise `StepFailed`.

        Raises:
            LocalProtocolError: After the turn.
        """
        self.check_open()
        assert self.host.caller is not None, "turns have a scheduler"
        self.host.caller.write_off(self.acting())
        return _NoWait()

    # --- during the turn: steps, calls, questions and waits -----------------------------------------------------------

    @with_checked_arguments
    @_from_anywhere
    def step(
        self,
        function: Callable[..., Any],
        /,
        *arguments: Any,  # noqa: ANN401 - as the function's
        key: object = BY_PLACE,
        name: str | None = None,
        retry: Retry | None = None,
        resolve: Callable[[str], Any] | WithSteps | None = None,
        idempotent: bool = False,
        repeatable: object = NOT_GIVEN,
        codec: object = NOT_GIVEN,
        intent: object = EVERYTHING,
        diverged: OnDiverged = REFUSE,
        timeout: object = DEFAULT_LIMIT,
        **keywords: Any,  # noqa: ANN401 - as the function's
    ) -> Awaitable[Any]:
        """Perform an external side effect once, despite crashes and rollbacks. Await the result.

        A durable claim is written before the call, and the result after it. When the turn runs again, for whatever
        reason, the same step returns the recorded result, or raises the error that the handler caught. Steps may run
        concurrently, race each other and have timeouts: their outcomes are replayed in the recorded order.

        Args:
            function: ``async def``, or a plain function, which runs in a thread. If it has an argument ``token``, it
                gets the step's id: 32 hex digits that are the same on every replay. Pass it to the external service
                as an idempotency key.
            arguments: The function's arguments. It must not change the plain data in them.
            key: What this step is about, if you know it: ``key=order.id``. The step is then done once for this key, in
                whichever turn of this agent, and in whatever order messages arrive. The token belongs to the key, too.
                Every later step with the key returns the same result, for as long as the effect ledger keeps the entry.
                Use a key if a turn acts on a condition such as "complete", "first" or "over the limit": after a
                rollback, another message may trigger it. Without a key, the step is identified by its position.
            name: The step's name; default: the function's. Renaming a step makes it a different step.
            retry: The maximum number of attempts if the function raises, and the backoff. It needs `idempotent`
                or `resolve`, since a call that raised may have done its work.
            resolve: ``async def resolve(token)``. Looks up a call that was started and has no recorded outcome, or
                that the agent may have made at a participant whose effect ledger is unreachable. It returns
                the result, `DidNotHappen()` or `InDoubt()`. See also `cleancut.adapters.WithSteps`.
            idempotent: The call may be repeated: the external service deduplicates by token, or the function only
                reads. It is also required for a function that itself takes steps, calls agents or asks questions.
            repeatable: True: the call may be repeated because its answer varies anyway, as a model's does. It implies
                `idempotent`. If a replay has other arguments, it runs again. If the turn is cancelled, or continues
                without the result, the function is cancelled too.
            codec: A `Codec` for a result that cannot be saved as it is.
            intent: What must be the same when the turn runs again; default: all arguments and bound values. A side
                effect needs this or `key` if it is bound to an object that cannot be compared, such as an open file.
            diverged: What happens when the intent is not the same. ``refuse`` parks the turn with `StepDiverged`.
                ``replay`` takes the recorded result. ``ask`` asks a question: the answer ``replay`` takes the result,
                any other one refuses. ``again`` runs a `repeatable` function again, which finds its inner steps.
            timeout: Seconds after which a call of the function or of `resolve` is abandoned with `TimeoutError`. It is
                then unknown whether the step happened. It is resolved, repeated, or in doubt, as if the function had
                raised. It may also be a `timedelta`, or a string such as ``"2h"``. Default: 15 minutes; None: no limit.
            keywords: More arguments of the function. An argument with the name of a setting above needs
                `functools.partial`; only ``key``, ``timeout``, ``repeatable`` and a ``codec`` that is no `Codec` are
                passed on to a function that has such an argument itself, or ``**keywords``. The others are passed on
                only if the function cannot be called without them.

        Returns:
            What the function returned, as it was recorded.

        Raises:
            StepFailed: The function raised it, now or when the step was first done.
            Exception: Any other error that the function raised at its last attempt.
            Parking: The step is in doubt, has diverged, or is new while a recorded one is unmatched. The turn is
                parked, even if the handler catches this.
            ValueError: The key is empty or None, or another setting is invalid.
            Unsavable: The intent, the key or the result cannot be saved.
            LocalProtocolError: Inside a step that must not be repeated, after the turn, or without an effect ledger.
        """
        calls, steps = self._calls_begun()
        options = StepOptions(
            key=key,
            name=name,
            retry=retry,
            resolve=resolve,
            idempotent=idempotent,
            repeatable=repeatable,
            codec=codec,
            intent=intent,
            diverged=diverged,
            timeout=timeout,
        )
        call = step_call(self.host.id, calls, function, arguments, keywords, options, self.host.fixtures)
        return steps.step(self, calls, call)

    @with_checked_added_arguments
    @_from_anywhere
    def added_step(
        self,
        name: str,
        function: Callable[..., Any],
        /,
        *arguments: Any,  # noqa: ANN401 - as the function's
        **keywords: Any,  # noqa: ANN401 - as the function's
    ) -> Coroutine[Any, Any, None]:
        """A `step` that a deploy adds, and that can be rolled back: it holds no open turn, with this code or without.

        Each occurrence is skipped if its turn has already passed that place, and is never made up. So in a loop it
        starts with the next iteration. It returns None, since the handler must not depend on a step that may not run.

        Args:
            name: Identifies the step. Give each place in the code a name of its own.
            function: As for `step`. Its result is discarded.
            arguments: The function's arguments.
            keywords: More arguments of the function, and the options of `step` other than ``name`` and ``codec``.

        Raises:
            Exception: As `step` does.
        """
        calls, steps = self._calls_begun()
        call = added_step_call(self.host.id, calls, name, function, arguments, keywords, self.host.fixtures)
        return cast("Coroutine[Any, Any, None]", steps.step(self, calls, call))

    @overload
    def call(self, target: str, message: Request[T], **options: Unpack[CallOptions]) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self, target: str, message: object, *, answer: type[T], **options: Unpack[CallOptions]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self, target: str, message: object, *, answer: object = None, **options: Unpack[CallOptions]
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def call(
        self, handler: AsyncHandler[M, T], name: str, message: M, /, **options: Unpack[CallOptions]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self, handler: PlainHandler[M, T], name: str, message: M, /, **options: Unpack[CallOptions]
    ) -> Coroutine[Any, Any, T]: ...
    @_from_anywhere
    def call(
        self,
        target: Target,
        message: object,
        *typed: object,
        answer: object = None,
        timeout: float | str | timedelta | None = None,
        diverged: Literal["refuse", "replay", "anew"] = REFUSE,
    ) -> Awaitable[Any]:
        """Send a message to another agent, and await what its handler returns.

        The request is sent once, during the turn: a turn that runs again gets the same answer, or keeps waiting for it.
        This agent handles nothing else meanwhile. Calls may run concurrently (``asyncio.gather``).
        ``call(Account.on_deposit, "ann", message)`` gives type checkers the types of the message and the result.

        Args:
            target: ``kind/name``.
            message: As for `send`.
            typed: As for `send`.
            answer: The type of the answer. It is needed only if this process has neither the other agent's class, nor
                the answer's class in the module of the message or of this agent.
            timeout: Seconds, a `timedelta`, or a string such as ``"2h"``; None: no limit.
            diverged: What happens if the turn runs again, and has another message or target at this place. ``refuse``
                fails the turn. ``replay`` takes the answer to the earlier message. ``anew`` sends the new one, too.

        Raises:
            Rejected: The other handler has raised it.
            CallFailed: The message has become a dead letter, or there is no channel to the agent and back.
            CallCancelled: Somebody has cancelled the message.
            CallDeadlock: This call would complete a cycle of agents that wait for each other.
            CallTimeout: No answer came in time. The other agent still handles the message.
            LocalProtocolError: The call diverged, or is made after the turn or inside a step that must not be repeated.
            SnapshotError: As for `send`.
        """
        self.check_open()
        host = self.host
        target, message = addressed(target, message, typed)
        known = agent_id(target)
        assert host.caller is not None, "calls need a scheduler"
        refuse_in_step(host.id, "a call")
        if diverged not in {"refuse", "replay", "anew"}:
            raise ValueError(f"call: diverged= must be 'refuse', 'replay' or 'anew', got {diverged!r}")
        settings = CallSettings(answer, None if timeout is None else limit_ns(timeout, "call"), diverged)
        if host.check_target is not None:
            host.check_target(host.id, known, message)
        self.calls = self.calls or TurnSteps()
        return host.caller.call(self, known, message, settings)

    @overload
    def ask(
        self,
        question: object,
        *,
        answer: type[T],
        key: object = BY_PLACE,
        timeout: float | str | timedelta | None = None,
        intent: object = EVERYTHING,
        diverged: OnDiverged = REFUSE,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def ask(
        self,
        question: object,
        *,
        answer: object = Any,
        key: object = BY_PLACE,
        timeout: float | str | timedelta | None = None,
        intent: object = EVERYTHING,
        diverged: OnDiverged = REFUSE,
    ) -> Coroutine[Any, Any, Any]: ...
    @_from_anywhere
    def ask(
        self,
        question: object,
        *,
        answer: Any = Any,
        key: object = BY_PLACE,
        timeout: float | str | timedelta | None = None,
        intent: object = EVERYTHING,
        diverged: OnDiverged = REFUSE,
    ) -> Awaitable[Any]:
        """Ask a person or an external system a question. Await the answer.

        The agent handles nothing else meanwhile. Each cut records the question, with the time that is left. The
        question keeps its token through restarts and rollbacks, and an answer is never lost. If the turn ends without
        the answer, the question is withdrawn.

        Args:
            question: Plain data: a sentence, or a map with more.
            answer: The type that an answer must have.
            key: What this question is about, if you know it; as for `step`.
            timeout: The time until the question expires, written as for `sleep`; None: never.
            intent: What must be the same when the turn runs again; default: the question. In a workflow, a deploy may
                reword an answered question, so say here what the answer approves.
            diverged: What happens when the intent is not the same, as for `step`. A question that nobody has answered
                yet is withdrawn instead, and asked in its new form with a new token.

        Raises:
            QuestionExpired: Nobody answered in time.
            Parking: An answered question has diverged: the turn is parked.
            Unsavable: The question cannot be saved, or the recorded answer is not of this type.
            LocalProtocolError: Inside a step that must not be repeated, after the turn, or without an effect ledger.
        """
        calls, steps = self._calls_begun()
        self._warn_if_holding_back()
        call = ask_call(
            self.host.id, calls, question, answer=answer, key=key, timeout=timeout, intent=intent, diverged=diverged
        )
        return steps.step(self, calls, call)

    def saga(self) -> Saga:
        """Begin a block whose side effects all stand, or are all compensated: ``async with ctx.saga() as saga:``.

        A final error or a cancellation in the block waits for running attempts. Then each `Saga.step` and `Saga.call`
        that may have happened is compensated, last first, through outages, crashes and further cancellations. The
        block then raises `Rejected`, or the cancellation. Any other error ends the attempt, even if it is caught
        outside the block, and the retry continues the block.

        Raises:
            LocalProtocolError: Inside a step or a thread, or after the turn.
        """
        self.check_open()
        caller = self.host.caller
        assert caller is not None, "turns have a scheduler"
        if self.within or IN_STEP.get() or caller.threads.is_other():
            raise self.fail_turn(
                f"agent {self.self_id}: ctx.saga() inside a step or a thread, where a cancellation would end its "
                "compensations. Open the block in the handler, or in a workflow that you call from here"
            )
        return caller.saga(self)

    @_from_anywhere
    def wait_task(
        self, token: str, *, timeout: float | str | timedelta | None = None
    ) -> Coroutine[Any, Any, TaskStatus]:
        """Wait until a task has finished, as `TaskHandle.wait` does. The agent handles nothing else meanwhile.

        A task that `send` starts exists once the turn has committed, so call `commit` in between.

        Args:
            token: What `send` has returned.
            timeout: Written as for `sleep`; None: no limit. The deadline survives restarts.

        Raises:
            TimeoutError: The task has not finished in time. It continues.
            CallDeadlock: The task has a message for this agent.
            Refused: There is no such task.
            LocalProtocolError: The task's first message is not committed yet, or as for `sleep`.
        """
        caller = self._caller_for("wait_task()")
        outgoing.check_task_token(token)
        if token == self.origin:
            raise LocalProtocolError(f"agent {self.self_id} cannot wait for its own task: start one with task=True")
        if self.is_unsent(token):
            raise LocalProtocolError(
                f"agent {self.self_id}: task {token!r} starts only when this turn commits. "
                "Call `await ctx.commit()` in the handler before you wait for it"
            )
        return caller.wait_task(self, token, None if timeout is None else limit_ns(timeout, "wait_task"))

    @_from_anywhere
    def sleep(self, duration: float | str | timedelta) -> Coroutine[Any, Any, None]:
        """Wait for a duration. The deadline survives restarts. The agent handles nothing else meanwhile.

        Args:
            duration: Seconds, a `timedelta`, or a string such as ``"2h"``.

        Raises:
            ValueError: The duration is not between 0 seconds and a century.
            LocalProtocolError: Inside a step that must not be repeated, or after the turn.
        """
        ns = duration_ns("sleep", duration)
        return self._caller_for("sleep()").sleep(self, ns)

    async def in_doubt(self) -> tuple[DoubtfulStep, ...]:
        """This agent's steps that were started and have no recorded outcome. `on_restored` can inspect them.

        It need not do so: when a step's turn runs again, the step is resolved, repeated or parked, as its settings say.
        Steps that the agent made at another participant are known here only if all participants share one effect
        ledger.

        Raises:
            LocalProtocolError: After the turn.
        """
        self.check_open()
        host = self.host
        steps = host.steps
        return () if steps is None else await steps.in_doubt((host.id, host.id_bytes.decode()))

    def stream(self, item: object) -> None:
        """Stream an item immediately to the listeners of this call, or of the external call that led to it.

        It never waits, and works in any thread and inside any step. Nothing is saved, and a finished step does not
        stream again. Without such a call, and after the turn, the item is dropped.

        Raises:
            Unsavable: The item cannot be encoded. The rules are those for a handler's return value.
        """
        if (caller := self.host.caller) is not None and caller.streams is not None:
            caller.streams.stream(self, item)

    @property
    def team(self) -> Team:
        """Has `Client.agents` and `Client.total`, for use inside a step, which records what it makes of the result.

        The step's function gets it from a closure, or from ``current().team``.
        """
        return TeamInSteps(lambda: cast("Caller", self.host.caller).environment.team())  # noqa: PLW0108 - found only when it is used

    @property
    def blocking(self) -> BlockingContext:
        """This context for threads that the turn starts: ``ctx.blocking.step(...)`` returns without ``await``."""
        if self._blocking is None:
            caller = self.host.caller
            assert caller is not None, "turns have a scheduler"
            self._blocking = BlockingContext(self, lambda call: caller.threads.wait(self, call), on_loop=True)
        return self._blocking

    # --- values that are the same in each replay ----------------------------------------------------------------------

    def now(self) -> datetime:
        """The time, in UTC. A turn that runs again gets the same time at the same place.

        Raises:
            LocalProtocolError: Inside a step that must not be repeated, or after the turn.
        """
        return _1970 + timedelta(microseconds=self._caller_for("now()").now(self.acting()) // 1000)

    def patched(self, name: str) -> bool:
        """False if older code has taken this turn past this line, and otherwise true.

        Write ``if ctx.patched("fraud-check"):`` around new steps, calls or questions, and keep the ones that they
        replace under ``else``. The answer is recorded, and holds for the whole message: in all its tasks, and after
        `commit`. ``cleancut check`` says when the old branch can be removed.

        Args:
            name: Identifies the edit. Give each edit a new name.

        Raises:
            TypeError: `name` is not a string.
            ValueError: `name` is empty, or has more than 200 characters.
            LocalProtocolError: Inside a step that must not be repeated, or after the turn.
        """
        if not isinstance(name, str):
            raise TypeError(f'ctx.patched takes the name of an edit, such as "fraud-check", not {name!r}')
        if not 0 < len(name) <= PATCH_NAME_LENGTH_MAX:
            raise ValueError(f"the name in ctx.patched needs 1 to {PATCH_NAME_LENGTH_MAX} characters, not {len(name)}")
        caller = self._caller_for("patched()", remedy="call it in the handler, and pass the answer to the step")
        if caller.threads.is_other():
            return self.blocking.patched(name)
        return caller.patched(self.acting(), name)

    @property
    def random(self) -> Random:
        """A `random.Random` that gives the same numbers whenever the turn runs. It is not for secrets.

        Each lane has its own generator, so get it from ``ctx`` in the task that uses it.
        """
        self._caller_for("random")
        if (context := self.acting()) is not self:
            return context.random
        lane = self.current_lane()
        if lane.random is None:
            lanes = self._lanes = self._lanes or Lanes()
            generator = Random(self._seed("random", lane.name))  # noqa: S311 - as the docstring says
            lane.random = lanes.randoms.setdefault(lane.name, generator)
        return lane.random

    def uuid(self) -> UUID:
        """A new UUID. A turn that runs again gets the same one at the same place. It is not for secrets."""
        self._caller_for("uuid()")
        if (context := self.acting()) is not self:
            return context.uuid()
        lane = self.current_lane()
        return UUID(bytes=self._seed(f"uuid {lane.count('uuid')}", lane.name), version=4)

    @contextmanager
    def lane(self, name: str) -> Iterator[None]:
        """Name the lane (branch of the turn) that runs in this ``with`` block and in the tasks that it starts.

        Replay distinguishes equal steps by their lanes. Each task is a lane, numbered in the order in which tasks are
        started. Use names where that order varies, as in frameworks: ``with ctx.lane(tool_call.id):``.
        """
        self._caller_for("lane()")
        before = LANE.set((INNER.get() or self).current_lane().named(str(name)))
        try:
            yield
        finally:
            if not self.closed:  # otherwise the garbage collector may be running this, in any context
                LANE.reset(before)

    # --- internal: collecting messages and timers ---------------------------------------------------------------------

    def encode_input(self, target: str, message: object) -> Encoded:
        """Internal: check a target, and encode a message for a later `send_input`."""
        host = self.host
        if target not in host.checked_targets:
            outgoing.check_target(self, target, message)
        return message if type(message) is Encoded else Encoded(*host.registry.encode(message, host.id))

    def send_input(self, target: str, message: object, token: str, headers: Headers = ()) -> None:
        """Internal: start a task with a message whose id derives only from `token`, whichever turn sends it.

        Its steps and outputs are thus recognized after a rollback. The caller must send each token once.
        """
        host = self.host
        known = host.checked_targets.get(target) or outgoing.check_target(self, target, message)
        content = message if type(message) is Encoded else host.registry.encode(message, host.id)
        self.sends.append(outgoing.new_input(self, known, content, token, headers))

    def send_placed(self, target: AgentId, content: tuple[str, int, bytes], placement: Placement) -> str | None:
        """Internal: send a message with its own task or headers. Returns the token of the task that it starts."""
        envelope, data = outgoing.placed(self._envelope(target, content)[0], placement, self.carried)
        self.sends.append((envelope, data))
        return envelope.token or None

    def set_timer(
        self, delay: int, content: tuple[str, int, bytes], timer: Timer | None, placement: Placement | None = None
    ) -> str | None:
        """Internal: add a timer, and return the token of its new task. `content` is a type, a version and a body."""
        delivery = self._envelope(self.host.id, content, timer)
        if placement is not None:
            delivery = outgoing.placed(delivery[0], placement, self.carried)
        if self.carried and doubtful_outputs.is_renumbered(self.carried):
            headers = doubtful_outputs.timer_headers(delivery[0].headers, timer)
            message = msgspec.structs.replace(delivery[0], headers=headers)
            delivery = message, encode_envelope(message)
        timers = self.timers = self.timers or []
        timers.append((delay, *delivery))
        return delivery[0].token or None

    def repeats_occurrence(self) -> bool:
        """Internal: see `Steps.repeats_occurrence`."""
        host = self.host
        return host.undone_effects is not None and host.steps is not None and host.steps.repeats_occurrence(host)

    def check_timer(self, content: tuple[str, int, bytes]) -> None:
        """Internal: report a timer's message that has no handler. Otherwise that would show only when it is due."""
        host = self.host
        name, version, _ = content
        if host.handlers.accepts(name, version):
            return
        if host.caller is not None and host.caller.exchanges().is_handled_elsewhere(host.id, name, version):
            return
        mistake = (
            f"kind {host.agent.kind} sets a timer for {name}, and has no handler for that. "
            "A timer's message goes to the agent that sets it, so add a method with @handler"
        )
        self.report_mistake(checks.UNHANDLED_TIMER, mistake)

    def is_unsent(self, token: str) -> bool:
        """Internal: whether a message of this task waits for the turn's commit."""
        is_timer = any(message.begun_by == token for _, message, _ in self.timers)
        return is_timer or any(message.begun_by == token for message, _ in self.sends)

    def outgoing_headers(self) -> Headers:
        """Internal: the headers for a message that is created now."""
        if self.cancelled and CLEANUP not in self.carried:
            return (*self.carried, CLEANUP)
        return self.carried

    def _envelope(
        self, target: AgentId, content: tuple[str, int, bytes], timer: Timer | None = None
    ) -> tuple[Envelope, bytes]:
        if self.closed or self.calls is not None:
            self._check_outside_step("ctx.send or ctx.after")
        delivery = outgoing.new_message(self, self._message, self._ordinal, target, content, timer)
        self._ordinal += 1
        return delivery

    def _set_once(self, delay: int, message: object, timer: Timer | None, task: object, labels: object) -> str | None:
        content = self.host.registry.encode(message, self.host.id)
        self.check_timer(content)
        if task is False and labels is None:
            return self.set_timer(delay, content, timer)
        # Its metadata shows the history of a new task that the first message was a timer.
        return self.set_timer(delay, content, timer or Timer(), placement_of(task, labels, None))

    def _own_key(self, key: object) -> str:
        cls = type(self.host.agent)
        if (checked := checked_key(key)) in cls.__cleancut_schedules__:
            raise ValueError(
                f"{cls.__name__} declares the schedule {checked!r}, so the next start would undo any change to it: "
                "use another key, or set the schedule with ctx.every instead of declaring it"
            )
        return checked

    # --- internal: the state of the turn ------------------------------------------------------------------------------

    @property
    def priority(self) -> int:
        """Internal: the priority of this turn's steps and calls."""
        return priority_of(self._message, self.host.agent.__cleancut_priority__)

    @property
    def outlived(self) -> bool:
        """Internal: whether the turn has committed, and started tasks that may still be running."""
        return self.closed and self.run is not None and not self.run.ended_uncommitted

    @property
    def is_conversation(self) -> bool:
        """Internal: whether a framework adapter runs this turn."""
        return hasattr(self, "transcript")

    @property
    def has_script(self) -> bool:
        """Internal: whether a script binds its replays. Chats and undo have their own rules."""
        if doubtful_outputs.is_renumbered(self._message.headers) and not self.is_workflow:
            return False  # its batch has lost records, so the earlier runs of this turn had another message
        return not (self.is_conversation or self._message.type.startswith(UNDO_PREFIX))

    @property
    def keeps_repairable(self) -> bool:
        """Internal: whether a wrong setting makes the message a dead letter, instead of rejecting it.

        Only a dead letter keeps the finished steps of a called agent, so that its task can be retried.
        """
        return not self.is_call or self.source != OUTSIDE

    def open_work(self) -> tuple[ContextHost, None]:
        """Internal: see `participant.agents.reading.ReadRequest`."""
        return self.host, None

    def wall(self) -> int:
        """Internal: the unrecorded wall-clock time, in nanoseconds since 1970."""
        assert self.host.caller is not None, "turns have a scheduler"
        return self.host.caller.time_of_day()

    def acting(self) -> Context:
        """Internal: the context of the step whose function is running, or else this context."""
        inner = self if self.within else INNER.get()
        if inner is None or self.closed or inner.host is not self.host:
            return self
        return (INNER.get() or cast("InnerContext", inner)).use()

    def current_lane(self) -> Lane:
        """Internal: the lane of the running task."""
        lane = LANE.get() or self._lane
        if lane is None:
            lane = self._lane = Lane()
        if not self.commit_count:
            return lane
        lanes = self._lanes = self._lanes or Lanes()
        return lanes.like(lane)

    def begin_after_commit(self, message: Envelope) -> None:
        """Internal: reset this context for the message's next turn."""
        self.turn_id = message.turn_id
        self.commit_count = message.commits
        self.attempt = 1
        self.sends = []
        self._ordinal = 0
        self.calls = None
        self.timers = self.epoch_requests = self.outputs = ()
        self._lanes = Lanes(self._lanes)
        for name, random in self._lanes.randoms.items():
            random.seed(self._seed("random", name))

    def _seed(self, purpose: str, lane: str) -> bytes:
        parts = (
            "cleancut chance",
            self.within or self.first_turn_id or self.turn_id,
            self.host.id_bytes,
            lane,
            purpose,
        )
        return blake3(msgspec.msgpack.encode(parts)).digest(length=16)

    def __cleancut_parts__(self) -> tuple[()]:
        """Contexts are ignored when steps are compared on replay (`participant.agents.steps.objects`)."""
        return ()

    # --- internal: checks of how the context is used ------------------------------------------------------------------

    def report_mistake(self, check: checks.Check, mistake: str, about: object = None) -> None:
        """Internal: do what the check's row says. If it fails the turn, this raises, and catching that does not help.

        Any other check, or one whose turn is over, warns once for each `mistake` and `about`.
        """
        if check.action is not checks.Action.FAILS_TURN or self.closed:
            warn_once(check.describe(mistake), about)
            return
        if self.host.caller is not None:
            self.host.caller.require_records(self)  # only they tell whether an earlier release has begun the turn
        if not self.waives(check, mistake):
            raise self.fail_turn(check.describe(mistake))

    def waives(self, check: checks.Check, mistake: str) -> bool:
        """Internal: whether this mistake gives only a warning, because an earlier release has begun the turn."""
        return self.host.waives(self, check, mistake)

    def fail_turn(self, mistake: str) -> StrictError:
        """Internal: make sure that this context's turn does not commit, and return its error."""
        # Not `host.turn`: if another thread calls this, the agent's next turn may have begun.
        error = StrictError(mistake)
        calls = self.calls = self.calls or TurnSteps()
        calls.broken = calls.broken or error
        return error

    def check_open(self) -> None:
        """Raise if the turn is over."""
        if self.closed:
            raise LocalProtocolError(
                f"agent {self.self_id}: the context was used after its turn; what a turn started must not outlive it"
            )

    def _check_outside_step(self, method: str) -> None:
        """Raise if the turn is over, or in the function of a step. A task that has outlived its step is only warned."""
        self.check_open()
        if step := IN_STEP.get():
            mistake = (
                f"step {step} of an agent {self.self_id.partition('/')[0]} has called {method}. "
                "A finished step does not run again, so the call is lost if its turn runs again. "
                "Return what is needed from the step, and call it in the handler"
            )
            if (watch := STEP_WATCH.get()) is not None and watch.refuses_changes:
                raise LocalProtocolError(checks.CHANGE_IN_STEP.describe(mistake))
            warn_once(mistake)

    def _caller_for(self, method: str, remedy: str = "use the standard library there") -> Caller:
        self.check_open()
        if (step := IN_STEP.get()) and INNER.get() is None:
            raise LocalProtocolError(
                f"agent {self.self_id}: ctx.{method} inside of step {step}, which does not run again; {remedy}"
            )
        assert self.host.caller is not None, "turns have a scheduler"
        return self.host.caller

    def _calls_begun(self) -> tuple[TurnSteps, Steps]:
        self.check_open()
        steps = self.host.steps
        if steps is None:
            raise LocalProtocolError(
                f"agent {self.host.id}: its participant has no effect ledger, which steps and questions need: give it "
                "local=..., or effects=..."
            )
        if self.calls is None:
            self.calls = TurnSteps()
        return self.calls, steps

    def _warn_if_holding_back(self) -> None:
        turn = self.host.turn
        if turn is None:
            return
        context = turn.context
        if context.sends or context.outputs or any(timer.type != CANCEL_TIMER_TYPE for _, timer, _ in context.timers):
            warn_once(
                f"{turn.handler_name} waits for a person while it has unsent messages, timers or outputs, which leave "
                "only when the handler ends. To send them now, put them and `await ctx.commit()` under "
                "`if not ctx.committed:`. For a reminder, give ctx.ask a timeout, or write the process as a @workflow"
            )
