"""Failure policies: what happens to a message whose handler raised.

The message is tried again, becomes a dead letter, or stops its agent. `decide` depends only on the policy, the error,
the message and the attempt number, not on a clock or on randomness. The number of attempts is part of the message
(`Envelope.attempts`), so it survives restarts and restores.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias, assert_never

import msgspec
from blake3 import blake3

from participant.agents.failures.retry_after import retry_after_ns
from participant.agents.sagas.stored import standing_names
from participant.state.strict import StrictError
from protocol.calls import LetterCause
from protocol.control.alerts import one_line
from protocol.envelope import Envelope
from protocol.epochs.journal import FinishedStep
from protocol.errors import NoHost, OutboxFull, SnapshotError, describe, misuse
from protocol.limits import REASON_CHARS_MAX
from protocol.plain import Plain

NS_PER_SECOND: Final = 1_000_000_000
ATTEMPTS_MAX: Final = 1_000_000
DEFAULT_JITTER: Final = 0.2


class Backoff(Plain, frozen=True, kw_only=True):
    """Waiting times between attempts: ``first``, then ``factor`` times as long each, at most ``maximum``."""

    first: float = 0.1
    """Seconds before the second attempt."""
    factor: float = 2.0
    maximum: float = 30.0
    """Seconds."""
    jitter: float = 0.0
    """Each wait is shortened by up to this fraction before `maximum` is applied, so that messages which failed together
    are not retried together. The amount is derived from the message's id. All default policies use 0.2."""

    def __post_init__(self) -> None:
        if not (0 <= self.first <= self.maximum and self.factor >= 1 and self.maximum < 1e9):
            raise ValueError("Backoff: expected 0 <= first <= maximum < 1e9 and factor >= 1")
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"Backoff: jitter must be between 0 and 1, got {self.jitter}")

    def wait_ns(self, attempt: int, seed: bytes = b"") -> int:
        """Nanoseconds to wait after this attempt (from 1) has failed. `seed` selects the jitter; empty means none."""
        seconds = self.first
        if self.jitter and seed:
            fraction = int.from_bytes(blake3(b"%b %d" % (seed, attempt)).digest(length=4)) / 2**32
            seconds *= 1 - self.jitter * fraction
        for _ in range(attempt - 1):
            seconds *= self.factor
            if seconds >= self.maximum:
                break
        return int(min(seconds, self.maximum) * NS_PER_SECOND)


class DeadLetter(Plain, frozen=True):
    """Store the message as a dead letter, with the reason, and continue with the next one."""


class Stop(Plain, frozen=True):
    """Stop the agent: the message stays at the head of its mailbox, and later ones wait behind it."""


class Retry(Plain, frozen=True, kw_only=True):
    """Handle the message again after a wait; later messages wait too, as far as `order` says."""

    attempts: int = 3
    """How often a message is handled at most, the first time included."""
    backoff: Backoff = Backoff(jitter=DEFAULT_JITTER)
    then: DeadLetter | Stop = msgspec.field(default_factory=DeadLetter)
    """What happens when all attempts have failed."""
    order: Literal["agent", "sender"] = "agent"
    """Which later messages wait meanwhile. ``agent``: all that are for this agent. ``sender``: only those of the same
    sender. With both, a timer that fails delays no other timer. But a turn that has used the state and may have had a
    side effect is *half done*, and all messages wait for it."""
    overtake: bool = False
    """Other senders' messages may run before a half-done turn is retried, on a state that lacks its changes. This
    implies ``order="sender"``. It suits an agent whose messages are independent, such as a sender of webhooks."""

    def __post_init__(self) -> None:
        if not 1 <= self.attempts <= ATTEMPTS_MAX:
            raise ValueError(f"Retry: attempts= must be 1 to {ATTEMPTS_MAX}, got {self.attempts}")
        if self.order not in {"agent", "sender"}:
            raise ValueError(f"Retry: order= must be 'agent' or 'sender', got {self.order!r}")
        if type(self.overtake) is not bool:
            raise ValueError(f"Retry: overtake= must be True or False, got {self.overtake!r}")


def check_retry(retry: object, step: str) -> None:
    """Raise `TypeError` unless this can be the ``retry=`` of a step."""
    if retry is not None and not hasattr(retry, "attempts"):
        attempts = retry if type(retry) is int and retry > 0 else 3
        raise misuse(
            TypeError(f"step {step}: retry={retry!r:.40} is no policy; write retry=Retry(attempts={attempts})")
        )


DEFAULT_RETRY: Final = Retry(attempts=20, backoff=Backoff(maximum=60.0, jitter=DEFAULT_JITTER), order="sender")
"""The default policy. It retries for about ten minutes: enough to restart a service or fix a bad deploy."""


FailurePolicy: TypeAlias = Retry | DeadLetter | Stop


RESOLVER_BACKOFF: Final = Backoff(maximum=60.0, jitter=DEFAULT_JITTER)
"""Backoff before rerunning a turn in which a step's resolver raised."""


def until_it_succeeds(policy: FailurePolicy, attempt: int) -> Retry:
    """The policy for ``on_start``, ``on_restored`` and migrations. Skipping one would leave the agent uninitialized."""
    return policy if isinstance(policy, Retry) and attempt < policy.attempts else ENDLESS


ENDLESS: Final = Retry(attempts=ATTEMPTS_MAX, backoff=DEFAULT_RETRY.backoff, then=Stop())


class RetryAfter(Plain, frozen=True, kw_only=True):
    """The message stays at the head of the mailbox. It is handled again from `at` on."""

    at: int
    """Driver time, in nanoseconds."""
    attempt: int
    """The attempt that failed, from 1."""
    reason: str
    error_type: str = ""
    """The name of the error's class, by which the backoff is ended early once its cause is gone."""


class Retrying(Plain, frozen=True, kw_only=True):
    """A message that has failed and waits for its next attempt."""

    agent: str
    message: Envelope
    """Its `attempts` say how often it has failed."""
    reason: str
    at: int
    """Instant of the next attempt."""


class DeadLettered(Plain, frozen=True, kw_only=True):
    """The message became a dead letter."""

    agent: str
    """The agent that keeps it: its target, or its sender if it could not be sent."""
    message: Envelope
    data: bytes
    """The encoded envelope."""
    reason: str
    """The error with its type, or why no handler could take the message."""
    attempts: int
    at: int
    """When it became a dead letter, in nanoseconds on the clock of the process that handled it."""
    steps: tuple[FinishedStep, ...] = ()
    """Finished steps of its turn. A retry does not do them again."""
    traceback: str = ""
    """The last attempt's traceback, without Cleancut's own frames. Empty if no handler raised."""
    is_incurable: bool = False
    """Internal: see `participant.agents.endings.incurable`."""
    cause: LetterCause = ""
    """Internal: see `protocol.calls.LetterCause`."""

    @property
    def id(self) -> str:
        """The message's id in hex. Use it to retry or drop the dead letter."""
        return self.message.id.hex()

    @property
    def standing(self) -> tuple[str, ...]:
        """The actions of its unfinished sagas, last first. A drop must confirm them."""
        return standing_names(self.steps)


class Stopped(Plain, frozen=True, kw_only=True):
    """The agent was stopped by its failure policy. It handles no messages until it is resumed."""

    agent: str
    message: Envelope
    reason: str
    attempts: int
    at: int
    """When the agent stopped, in nanoseconds on the clock of its process."""


FailureOutcome: TypeAlias = RetryAfter | DeadLettered | Stopped


def with_note(reason: str, note: str) -> str:
    """Append what an operator must know besides the error, if anything. Views cut a long reason, but not the note."""
    return f"{one_line(reason, REASON_CHARS_MAX // 2).rstrip('.')}. {note}" if note else reason


def _reason(error: BaseException) -> str:
    """Describe an error. An exception group's message only counts its members, so the first member is added."""
    if isinstance(error, StrictError):  # `describe` would cut off its remedies, which come last
        return one_line(f"{type(error).__name__}: {error}", REASON_CHARS_MAX // 2)
    first = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    return describe(error) if first is error else f"{describe(error)}: {describe(first)}"


_OUTBOX_BACKOFF: Final = Backoff(first=60.0, maximum=60.0, jitter=DEFAULT_JITTER)
"""Only a fallback: the wait ends as soon as the outbox has room."""
_CAUSES_MAX: Final = 16
_OUTAGE_PAUSE_NS: Final = NS_PER_SECOND


def _outbox_full_in(error: BaseException | None) -> OutboxFull | None:
    """Find the refusal of an emit, also if a task group or a framework has wrapped it."""
    for _ in range(_CAUSES_MAX):
        if error is None or isinstance(error, OutboxFull):
            return error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    return None


def is_backpressure(error: BaseException) -> bool:
    """Whether an attempt has failed only because an outbox is full, or a target has no host yet."""
    return isinstance(error, NoHost) or _outbox_full_in(error) is not None


class Outage(SnapshotError):
    """A service that a handler needs is down. The message is retried until it is back, whatever the failure policy."""


class Unhandled(SnapshotError):
    """A handler cannot take its message now. It becomes a dead letter at once, whatever the failure policy."""


def decide(
    policy: FailurePolicy, *, agent: str, message: Envelope, data: bytes, error: BaseException, attempt: int, now: int
) -> FailureOutcome:
    """Apply a policy to a failed attempt.

    Args:
        policy: The agent's policy.
        agent: The agent's id.
        message: The envelope of the message.
        data: The same, encoded.
        error: What the handler raised.
        attempt: From 1.
        now: Driver time, nanoseconds.
    """
    if (full := _outbox_full_in(error)) is not None:
        # This is backpressure, and not the message's fault. The count does not grow, so the attempts never run out.
        at = now + _OUTBOX_BACKOFF.wait_ns(1, message.id)
        return RetryAfter(at=at, attempt=max(1, attempt - 1), reason=describe(full), error_type=OutboxFull.__name__)
    if isinstance(error, Outage):
        return RetryAfter(at=now + _OUTAGE_PAUSE_NS, attempt=max(1, attempt - 1), reason=str(error))
    if isinstance(error, Unhandled):
        return DeadLettered(agent=agent, message=message, data=data, reason=str(error), attempts=attempt, at=now)
    reason = _reason(error)
    if isinstance(error, NoHost) and attempt < DEFAULT_RETRY.attempts:
        # Participants start in any order. That must not dead-letter a message, whatever the policy says.
        pause = DEFAULT_RETRY.backoff.wait_ns(attempt, message.id)
        return RetryAfter(at=now + pause, attempt=attempt, reason=reason, error_type=NoHost.__name__)
    if isinstance(policy, Retry):
        if attempt < policy.attempts:
            pause = max(policy.backoff.wait_ns(attempt, message.id), retry_after_ns(error))
            return RetryAfter(at=now + pause, attempt=attempt, reason=reason, error_type=type(error).__name__)
        policy = policy.then
    match policy:
        case DeadLetter():
            return DeadLettered(agent=agent, message=message, data=data, reason=reason, attempts=attempt, at=now)
        case Stop():
            return Stopped(agent=agent, message=message, reason=reason, attempts=attempt, at=now)
        case _:
            assert_never(policy)
