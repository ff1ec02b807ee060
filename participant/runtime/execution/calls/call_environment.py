"""What calls and sleeps need from their participant: time, routing, the turn log and external callers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from participant.agents.context import Context
from participant.runtime.base.clock import Cancellable, Clock
from protocol.calls import (
    Answer,
)
from protocol.envelope import Envelope
from protocol.epochs.journal import FinishedStep
from protocol.errors import LocalProtocolError, misuse
from protocol.ids import AgentId
from protocol.limits import (
    KEYS_KEPT_SECONDS,
    PROBE_PAUSE_NS_MAX,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.team import Team
    from participant.logs.turns.records import EmittedOutput
    from participant.machine.events import Delivery
    from protocol.control.tasks import TaskStatus


class CallEnvironment:
    """The participant services that calls need. This default has no turn log and no external callers."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def wall(self) -> int:
        """Return the wall-clock time in nanoseconds."""
        return self._clock.now()

    def key_lifetime(self) -> float:
        """Return how many seconds an idempotency key is kept."""
        return KEYS_KEPT_SECONDS

    def kept_epochs(self) -> tuple[int, int]:
        """Return the oldest epoch that retention keeps, and the newest one. Each is 0 if it is not known."""
        return 0, 0

    def team(self) -> Team:
        """Return the client behind `Context.team`."""
        raise misuse(LocalProtocolError("ctx.team does not work in a simulation. Test this step with a Cluster"))

    def is_reachable(self, agent: str) -> bool:
        """Whether a message to this agent can be routed now."""
        del agent
        return True

    def can_notify(self, agent: str) -> bool:
        """Whether a message to this agent will arrive, now or when it has moved."""
        return self.is_reachable(agent)

    def routing_problem(self, agent: AgentId) -> str:
        """Return why a request to this agent, or its reply, cannot be routed. Return "" if both can."""
        del agent
        return ""

    def log_call(
        self, agent: str, entry: FinishedStep | None, sends: list[Delivery], outputs: Sequence[EmittedOutput] = ()
    ) -> None:
        """Log a journal entry, and the messages and outputs that are about to be sent with it."""

    def log_signals(self, agent: str, signals: list[Delivery]) -> None:
        """Log that signals were consumed from a mailbox."""

    def replied(self, agent: str, answer: Answer, encoded: bytes) -> None:
        """Keep the reply to an external call."""

    def ended(self, request: bytes) -> None:
        """Report that an external call has ended without a reply."""

    def workflow_committed(self, host: AgentHost, message: Envelope) -> None:
        """Report a committed turn of a workflow's agent, before it is logged."""

    def failing(self, request: bytes, reason: str) -> None:
        """Report a failed attempt at handling an external call."""

    def patch_answered(self, agent: str, name: str, *, is_new: bool) -> None:
        """Report an answer of `Context.patched`, for ``cleancut check``."""

    def is_read(self, request: Envelope, message: type) -> bool:
        """Whether a request is known to go to a read-only handler."""
        del request, message
        return False

    def step_edited(self, agent: str, step: str) -> None:
        """A workflow's step has other arguments since a deploy, and has taken its finished record."""

    def was_read(self, request: Envelope) -> None:
        """A read-only handler has answered this request."""

    def takes_read(self, message: Envelope) -> bool:
        """Serve a message if it is a read-only request, and return whether it was. See `Reads.take`."""
        del message
        return False

    def wait_task(self, context: Context, token: str, timeout_ns: int | None) -> Coroutine[Any, Any, TaskStatus]:
        """Implement `Context.wait_task`."""
        del timeout_ns
        raise LocalProtocolError(f"agent {context.self_id}: waiting for task {token!a} needs a running cluster")


class CallClock:
    """The two times of a call. Timers run in driver time, and whatever must survive a restart in wall-clock time."""

    def __init__(self, clock: Clock, environment: CallEnvironment) -> None:
        self._clock = clock
        self._environment = environment
        self.now = clock.now
        self.call_at = clock.call_at
        self.probe_pause_ns_max: int = getattr(clock, "probe_pause_ns_max", PROBE_PAUSE_NS_MAX)

    def time_of_day(self) -> int:
        """Return nanoseconds since 1970. A test clock supplies its own wall time."""
        return cast("int", getattr(self._clock, "wall", self._environment.wall)())

    def stamp(self) -> int:
        """Timestamp a call. The newest call in a cycle fails, so stamps must increase even on a frozen test clock."""
        return cast("int", getattr(self._clock, "stamp", self.time_of_day)())

    def later(self, delay_ns: int, callback: Callable[[], None]) -> Cancellable:
        """Set a timer on the participant's clock."""
        return self._clock.call_at(self._clock.now() + delay_ns, callback)
