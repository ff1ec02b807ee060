"""What the driver reports to the replay machine, and what the machine tells it to do. No I/O.

A *call* is a step, question, agent call or durable sleep. A *timer* is an asyncio sleep (`PAUSE`) or timeout (`LIMIT`).
Both are *waits*, and so is the turn's cancellation. A *lane* is the handler or one of its tasks.

Events and effects hold only flags, facts and waits. A `Wait` is a handle: the machine reads its fields and hands it
back. If the machine needs a costly fact, it returns `Inspect`.
"""

from __future__ import annotations

from collections.abc import Container
from enum import Enum, auto
from typing import Literal, TypeAlias, TypedDict

from msgspec import Struct

from participant.agents.replay.history import ReplayEvent
from protocol.epochs.journal import Position


class Wait:
    """A call that the handler has made, a timer that it has set, or its cancellation."""

    error = b""
    """The encoded error, if it belongs in the replay history."""
    parks = False
    """Whether the call is blocked, or needs an operator. Neither is a replay event."""
    needs_operator = False
    """Whether the call has ended without an outcome, so that it parks the turn when its delivery is due."""
    rank: int | None = None
    """The completion order of its recorded outcome, if it has one."""
    racy = False
    """Whether the outcome is not kept in the effect ledger, so that the call may take longer in the next run."""
    limited = False
    """Whether the call races against a short timeout of its own."""
    is_repeated = False
    """Whether a saga needs its reply again after a rollback, so that a cancellation waits for it."""
    is_edited = False
    """Whether it is a step that may replace one of other code, so that a cancellation waits for its verdict."""
    added = False
    """Whether it is a harmless step that new code has added ahead of recorded events."""
    has_acted = False
    """Whether it is a side effect that has ended with a result."""

    def __init__(self, position: Position, seconds: float = 0.0) -> None:
        self.position = position
        self.seconds = seconds
        """A timer's duration."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.position})"

    @property
    def is_simple_step(self) -> bool:
        """Whether it is a step that has made no calls of its own, and so waits for no person."""
        return False


class NestedRuns(Enum):
    """How far the steps that make calls themselves have replayed."""

    CAUGHT_UP = auto()
    REPLAYING = auto()
    WAITING = auto()
    """They wait for something that is certain to end, such as the effect ledger."""


class Details(TypedDict, total=False):
    """Facts about an idle turn that are found only on request, since each searches its tasks or its records."""

    unmatched_lanes: set[str]
    """The lanes whose calls have no position yet."""
    waits_for_io: bool
    """A task waits for a socket or a thread of its own."""
    has_cleanup_call: bool
    """A task that has received the cancellation is in a call."""
    edited_timeouts: dict[Position, Wait | None]
    """For each expiry in the next recorded batch, the timeout that has it after an edit. Only a workflow has any."""

    # The others are needed only while a cancellation is pending.
    nested_runs: NestedRuns
    """How far the runs of the open steps have come."""
    continued_after_commit: bool
    """An earlier run committed this turn and continued, before a rollback undid that."""
    waits_for_effects: bool
    """False in a chat, and while a saga is open. Those deal with a running side effect themselves."""
    is_acting: bool
    """A side effect is running, or the handler is on its way from one to its next wait or its end."""
    has_acted: bool
    """The turn has side effects that its state must show."""


Detail: TypeAlias = Literal[
    "unmatched_lanes",
    "waits_for_io",
    "has_cleanup_call",
    "edited_timeouts",
    "nested_runs",
    "continued_after_commit",
    "waits_for_effects",
    "is_acting",
    "has_acted",
]


# --- events -----------------------------------------------------------------------------------------------------------


class CallStarted(Struct):
    """The handler has made a call. It may not have a position yet."""


class CallAwaited(Struct):
    """A call has its position, and its work runs."""

    wait: Wait


class TimerSet(Struct):
    """The handler has started a sleep or a timeout."""

    wait: Wait


class Finished(Struct):
    """A call has its outcome, or a timer has expired."""

    wait: Wait


class FinishedAlone(Struct):
    """A call has its outcome, and nothing else in the turn can run. Without a `Deliver`, `Finished` must follow."""

    wait: Wait


class Abandoned(Struct):
    """The handler no longer waits for a call or a timer."""

    wait: Wait


class CancellationRequested(Struct):
    """The turn is to be cancelled."""

    wait: Wait


class PersonAsked(Struct):
    """The run waits for a decision about a record. What came after that record waits for the person too."""


class QuestionsVoided(Struct):
    """The open questions will never be answered, although the history may continue after them."""


class Idle(Struct, kw_only=True):
    """All of the turn's tasks are blocked."""

    has_unmatched: bool = False
    """A call has no position yet, because another lane may have the better claim to a record."""
    has_stalled: bool = False
    """A new call or send waits until the run has reached the records that bind it."""
    has_held: bool = False
    """The handler has received its cancellation, and the call of a task that has not is held back."""
    wants_commit: bool = False
    details: Details = {}
    """Those that the machine has asked for since the turn became idle."""

    def request(self, *needed: Detail) -> tuple[Inspect, ...]:
        """Return the effect that asks for those of these details that are missing, or none if all are here."""
        missing = [detail for detail in needed if detail not in self.details]
        return (Inspect(missing),) if missing else ()


class Committed(Struct):
    """The turn has ended with ``ctx.commit()``. The handler continues in the next, with its tasks and timers."""


class Closed(Struct):
    """The run is over. Tasks that outlive it, such as a library's, still need their timers."""


Event: TypeAlias = (
    CallStarted
    | CallAwaited
    | TimerSet
    | Finished
    | FinishedAlone
    | Abandoned
    | CancellationRequested
    | PersonAsked
    | QuestionsVoided
    | Idle
    | Committed
    | Closed
)


# --- effects ----------------------------------------------------------------------------------------------------------


class Deliver(Struct):
    """Hand an outcome to the handler, fire a timer, or raise the cancellation."""

    wait: Wait


class Park(Struct):
    """Stop the turn at this call, until an operator has decided about it."""

    wait: Wait


class Hold(Struct):
    """Deliver nothing now. With `poll`, report `Idle` again shortly, even if nothing happens."""

    poll: bool = False


class Drop(Struct):
    """The run does not reach these recorded events, and the history no longer has them."""

    events: list[ReplayEvent]
    is_overtaken: bool
    """The run has already come to a later recorded event."""


class Restart(Struct):
    """Start an expired timeout again. The replay has used its time, and has now reached the calls inside it."""

    wait: Wait


class Persist(Struct):
    """Write the history, because another run could see these events in another order."""

    events: list[ReplayEvent]


class Match(Struct):
    """Give the unmatched calls their positions. With `lanes`, only those may take a record that is not equal."""

    lanes: Container[str] | None = None


class ReleaseStalled(Struct):
    """The stalled calls wait in vain. Let them continue, which parks or fails the turn if a record still binds it."""


class ReleaseHeld(Struct):
    """Let the calls that a cancellation holds continue, or `cancel` them."""

    cancel: bool = False


class CancelCallees(Struct):
    """Pass the cancellation on to the agents that the turn is calling. Their answers say whether they have acted."""


class Inspect(Struct):
    """Report the same `Idle` again at once, with these added to its details. No other effect comes with this one."""

    details: list[Detail]


class Commit(Struct):
    """Make the commit that the handler waits for."""


Effect: TypeAlias = (
    Deliver
    | Park
    | Hold
    | Drop
    | Restart
    | Persist
    | Match
    | ReleaseStalled
    | ReleaseHeld
    | CancelCallees
    | Inspect
    | Commit
)
Effects: TypeAlias = tuple[Effect, ...]
