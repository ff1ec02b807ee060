"""The interfaces through which agents reach the participant's runtime, which implements them.

Nothing in `participant.agents` imports the runtime, not even for a type. The interfaces of a running handler are in
`participant.agents.replay.ports`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from participant.agents.steps.rules import DoubtfulStep, TurnSteps
from protocol.control.tasks import TaskStatus
from protocol.ids import AgentId

if TYPE_CHECKING:
    from collections.abc import Collection, Container

    from participant.agents.context import CallSettings, Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from participant.agents.replay.ports import HistoryLedger
    from participant.agents.sagas.saga import Saga
    from participant.agents.steps.heuristics.fresh import Now
    from participant.agents.steps.rules import Call, StepCall, TurnEnd
    from participant.agents.streaming import Streamer
    from participant.agents.team import Team
    from participant.effects.entries import Entry
    from protocol.envelope import Envelope
    from protocol.epochs.journal import Position

T = TypeVar("T")


class Job(Protocol):
    """Work that a handler has started: an asyncio task, or a function in a thread pool."""

    def done(self) -> bool: ...


class Threads(Protocol):
    """Makes calls on the event loop for other threads."""

    def is_other(self) -> bool:
        """Whether the running thread is not that of the event loop."""
        ...

    def current_job(self) -> Job | None:
        """Return the function that the running thread executes for a handler, if any."""
        ...

    def wait(self, context: Context, call: Callable[[], Awaitable[Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Block until the call has ended."""
        ...

    def later(self, context: Context, call: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Make the call when the result is awaited, on any loop."""
        ...


class Environment(Protocol):
    """The participant around the scheduler."""

    def step_edited(self, agent: str, step: str) -> None:
        """Tell ``cleancut check`` that a workflow's step has other arguments, and has taken its finished record."""
        ...

    def team(self) -> Team:
        """Return the client behind `Context.team`."""
        ...


class Exchanges(Protocol):
    """What a turn may ask about the rest of the cluster."""

    kept_epochs: Callable[[], tuple[int, int]]
    """Returns the oldest epoch that retention keeps, and the newest one."""

    def is_handled_elsewhere(self, agent: str, name: str, version: int) -> bool:
        """Whether another version of the code handles a message type that this one lacks."""
        ...


class Caller(Protocol):
    """The runtime services behind a context: calls to other agents, time, commits and cancellation."""

    streams: Streamer | None

    @property
    def environment(self) -> Environment:
        """The participant around the scheduler."""
        ...

    @property
    def threads(self) -> Threads:
        """The bridge from other threads to the event loop."""
        ...

    def call(self, context: Context, target: AgentId, message: object, settings: CallSettings) -> Awaitable[Any]: ...

    def now(self, context: Context) -> int:
        """See `Context.now`; nanoseconds since 1970."""
        ...

    def require_records(self, context: Context) -> None:
        """If the effect ledger is still loading, raise `asyncio.CancelledError`, and run the turn again later."""
        ...

    def patched(self, context: Context, name: str) -> bool: ...

    def time_of_day(self) -> int:
        """Nanoseconds since 1970. Unlike `now`, it is not recorded."""
        ...

    def instant(self) -> int:
        """Driver time, in which timers are due."""
        ...

    def sleep(self, context: Context, ns: int) -> Coroutine[Any, Any, None]: ...

    def wait_task(self, context: Context, token: str, timeout_ns: int | None, /) -> Coroutine[Any, Any, TaskStatus]: ...

    def commit(self, context: Context) -> Coroutine[Any, Any, None]: ...

    def write_off(self, context: Context, /) -> None: ...

    def saga(self, context: Context) -> Saga: ...

    def exchanges(self) -> Exchanges:
        """Sends and receives messages during a workflow's turn."""
        ...

    def later(self, delay_ns: int, callback: Callable[[], None]) -> object:
        """Set a timer that is no part of any turn's history."""
        ...

    def key_lifetime(self) -> float:
        """How many seconds an idempotency key is kept."""
        ...

    def interrupt(self, context: Context) -> None:
        """Raise `asyncio.CancelledError` in the handler of a cancelled turn, and cancel its pending requests."""
        ...

    def cancel_requests(self, context: Context, calls: Collection[Position]) -> None:
        """Cancel these calls of a turn at their callees, which then answer."""
        ...

    def turn_over(self, context: Context, *, done: bool) -> None:
        """End the waits of a turn. `done`: its message is not handled again."""
        ...


class Steps(Protocol):
    """What a context needs of its participant to make steps and questions."""

    @property
    def histories(self) -> HistoryLedger:
        """Stores replay histories in the effect ledger."""
        ...

    async def in_doubt(self, agents: Collection[str]) -> tuple[DoubtfulStep, ...]:
        """These agents' steps that have no recorded outcome and are not running here, oldest first."""
        ...

    def step(self, context: Context, calls: TurnSteps, call: Call) -> Awaitable[Any]:
        """Execute a step or ask a question, or return its recorded outcome."""
        ...

    def before_commit(self, turn: Turn, *, handler_continues: bool) -> None:
        """Raise `SetAside` if the turn must wait for side effects that a rollback has undone."""
        ...

    def repeats_occurrence(self, host: AgentHost) -> bool:
        """Whether the running tick sends a message that a rollback has undone, in its recorded order."""
        ...

    async def entry(self, token: str) -> Entry | None:
        """Return the effect ledger's entry with this step id, if any."""
        ...

    async def entries_of_turn(self, agent: str, turn_id: bytes) -> list[Entry]:
        """Return the effect ledger's entries of an open turn, oldest first."""
        ...

    def ledger_id(self) -> str:
        """Identify the effect ledger among those of all clusters."""
        ...

    def now_of(self, context: Context) -> Now:
        """Return the clocks that a handler can read without its context."""
        ...

    def token_of(self, lineage: str, turn_id: bytes, position: Position, number: int) -> str:
        """The token of a position in an agent's turn, for a round."""
        ...

    @property
    def given_up(self) -> Container[str]:
        """The agents with a running step that nothing awaits."""
        ...

    async def wait_for_given_up(
        self, agent: str, within: str = "", retry: tuple[bytes, StepCall] | None = None
    ) -> None:
        """Wait for the running attempts of an agent's side effects that nothing awaits, or of those in one step."""
        ...

    def began_long_wait(self, agent: str) -> None:
        """A step's function has begun to wait for a person or for time."""
        ...

    def release(self, token: str) -> None:
        """End the doubt about a step that has been compensated, if it has no outcome."""
        ...

    async def has_begun(self, context: Context, position: Position) -> bool:
        """Whether the function of a turn's step may have been called."""
        ...

    def turn_over(self, context: Context, calls: TurnSteps, *, done: bool) -> None:
        """A turn that made calls has ended; `done`: its message will never be handled again."""
        ...

    def end_questions(self, host: AgentHost, message: Envelope, end: TurnEnd, context: Context | None = None) -> None:
        """End the questions of all runs of a turn, while it still has its journal. `context` is that of the last."""
        ...

    def dead_letter_dropped(self, host: AgentHost, turn_id: bytes) -> None:
        """End the questions that were kept for the retry of a dead letter."""
        ...


class StepPermit(Protocol):
    """The permit under which a step with a limit runs."""

    @property
    def is_granted(self) -> bool:
        """False while the step waits for it."""
        ...

    async def released_during(self, context: Context, work: Callable[[], Awaitable[T]]) -> T:
        """Await a call or a question without the permit, and then wait for it again."""
        ...
