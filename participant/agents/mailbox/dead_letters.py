"""Stores an agent's dead letters, and stops and resumes the agent. No I/O.

Live execution and log replay call the same functions, so both reach the same state.

No dead letter is ever dropped to make room. An agent that has too many stops, until some are retried or dropped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from blake3 import blake3

from participant.agents.messaging.messages import encode_envelope
from participant.agents.scheduling.timers import note_fired
from protocol.calls import CALL
from protocol.epochs.journal import SEND, FinishedStep
from protocol.epochs.manifest import StopCause
from protocol.errors import Refused
from protocol.ids import MESSAGE_ID_BYTES
from protocol.limits import DEAD_LETTERS_BYTES_MAX, DEAD_LETTERS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from participant.agents.scheduling.timers import TimerHost
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter

    class DeadLetterHost(TimerHost, Protocol):
        """The members of `AgentHost` that dead letters use."""

        dead_letters: DeadLetterQueue
        forgotten: bool
        stopped: bool
        stop_cause: StopCause | None


FULL: Final = StopCause(
    reason="it has no room for more dead letters; it resumes after `cleancut dead-letters retry` or `drop`", full=True
)


class DeadLetterQueue:
    """Dead letters by the id of their message, oldest first."""

    __slots__ = ("_bytes", "_calls", "_frozen", "_kept")

    def __init__(self, letters: Iterable[Letter] = ()) -> None:
        self._kept: dict[bytes, Letter] = {}
        self._calls: dict[bytes, bytes] = {}
        """Maps the id of a request to the id of the message whose turn sent it."""
        self._bytes = 0
        self._frozen: tuple[Letter, ...] | None = None
        for letter in letters:
            self.add(letter)

    def __len__(self) -> int:
        return len(self._kept)

    @property
    def full(self) -> bool:
        """Whether a limit is reached."""
        return len(self._kept) >= DEAD_LETTERS_MAX or self._bytes >= DEAD_LETTERS_BYTES_MAX

    @property
    def newest(self) -> Letter:
        """The most recently added dead letter. There must be one."""
        return next(reversed(self._kept.values()))

    def all(self) -> tuple[Letter, ...]:
        """All dead letters. The same object is returned until they change, so an epoch can skip encoding them."""
        if self._frozen is None:
            self._frozen = tuple(self._kept.values())
        return self._frozen

    def get(self, identity: bytes) -> Letter | None:
        """The dead letter with this message id."""
        return self._kept.get(identity)

    def find_by_request(self, request: bytes) -> Letter | None:
        """The dead letter whose turn sent this request."""
        return self._kept.get(self._calls.get(request, b""))

    def replace(self, letter: Letter) -> None:
        """Update a dead letter, keeping its position."""
        self._bytes += _size(letter) - _size(self._kept[letter.message.id])
        self._kept[letter.message.id] = letter
        self._frozen = None

    def add(self, letter: Letter) -> None:
        """Add a dead letter, replacing any earlier one for the same message."""
        self.pop(letter.message.id)
        self._kept[letter.message.id] = letter
        self._bytes += _size(letter)
        self._calls.update((step.key, letter.message.id) for step in letter.steps if step.kind in {CALL, SEND})
        self._frozen = None

    def pop(self, identity: bytes) -> Letter | None:
        """Remove and return a dead letter."""
        letter = self._kept.pop(identity, None)
        if letter is not None:
            self._bytes -= _size(letter)
            for step in letter.steps:
                self._calls.pop(step.key, None)
            self._frozen = None
        return letter


def _size(letter: Letter) -> int:
    return (
        len(letter.message.body) + len(letter.reason) + sum(len(step.result) + len(step.sent) for step in letter.steps)
    )


def with_own_id(message: Envelope) -> Envelope:
    """Give a new id to an input whose idempotency key was reused. A zero first byte marks an id that has no key."""
    digest = blake3(message.id + message.type.encode() + message.body).digest(length=MESSAGE_ID_BYTES - 1)
    return msgspec.structs.replace(message, id=b"\0" + digest)


def store_dead_letter(host: DeadLetterHost, letter: Letter) -> None:
    """Store a dead letter, and stop the agent if that reaches the limit."""
    earlier = host.dead_letters.get(letter.message.id)
    if earlier is not None and earlier.steps and not letter.steps:
        # The idempotency key has expired. The first input keeps its id, under which its steps are recorded.
        is_duplicate = earlier.message.body == letter.message.body
        letter = earlier if is_duplicate else msgspec.structs.replace(letter, message=with_own_id(letter.message))
    elif earlier is not None and earlier.message.body != letter.message.body:
        # The idempotency key expired and was reused for another input. Keep both.
        message = with_own_id(earlier.message)
        steps = tuple(msgspec.structs.replace(step, message_id=message.turn_id) for step in earlier.steps)
        host.dead_letters.add(msgspec.structs.replace(earlier, message=message, steps=steps))
    host.dead_letters.add(letter)
    host.note_work()
    host.touch()
    if host.dead_letters.full and not (host.stopped or host.forgotten):
        stop(host, FULL)


def require_confirmed(letter: Letter, standing: Mapping[str, Sequence[str]]) -> None:
    """Raise `Refused` if dropping a dead letter would leave actions of a saga that `standing` does not list for it."""
    identity = letter.message.id.hex()
    if letter.standing and tuple(standing.get(identity, ())) != letter.standing:
        raise Refused(
            "actions-stand",
            f"dead letter {identity} of {letter.message.target} has a saga whose actions stand: "
            f"{', '.join(letter.standing)}. Retry it to continue. To have it compensated, cancel its task first. "
            f"To leave them, run `cleancut dead-letters drop {identity} --leave-standing`, or pass standing=",
        )


def drop(host: DeadLetterHost, identity: bytes) -> Letter | None:
    """Remove and return a dead letter, if it exists. An agent that had stopped for lack of capacity resumes."""
    letter = host.dead_letters.pop(identity)
    if host.stop_cause is not None and host.stop_cause.full and not host.dead_letters.full:
        resume(host)
    return letter


def retry(host: DeadLetterHost, identity: bytes) -> tuple[Envelope, bytes] | None:
    """Turn a dead letter, if it exists, back into a message with its attempts reset. The caller delivers it."""
    letter = drop(host, identity)
    return None if letter is None else _as_message(host, letter)


def retry_rejected(host: DeadLetterHost, letter: Letter) -> tuple[Envelope, bytes]:
    """Turn a retry point into a message, in place of its dead letter if it has one. The caller delivers it."""
    drop(host, letter.message.id)
    host.touch()
    return _as_message(host, letter)


def _as_message(host: DeadLetterHost, letter: Letter) -> tuple[Envelope, bytes]:
    set_journal(host, letter.message.turn_id, tuple(map(_as_recorded, letter.steps)))
    message = msgspec.structs.replace(letter.message, attempts=0)
    note_fired(host, message)
    return message, encode_envelope(message)


def set_journal(host: DeadLetterHost, identity: bytes, steps: tuple[FinishedStep, ...]) -> None:
    """Set the finished steps with which a turn begins. `identity`: see `Envelope.turn_id`."""
    if steps:
        host.journals[identity] = {step.position: step for step in steps}


def stop(host: DeadLetterHost, cause: StopCause | None) -> None:
    """Prevent an agent from starting turns."""
    host.stopped = True
    host.stop_cause = cause


def resume(host: DeadLetterHost) -> None:
    """Let a stopped agent begin turns again."""
    if host.mailbox and not (host.stop_cause is not None and host.stop_cause.full):
        turn = host.mailbox[0][0].turn_id
        set_journal(host, turn, tuple(map(_as_recorded, host.journals.get(turn, {}).values())))
    host.stopped = False
    host.stop_cause = None


def _as_recorded(step: FinishedStep) -> FinishedStep:
    """Mark a step as replayed, because the history already lists its execution under the turn that failed."""
    return step if step.course is None else msgspec.structs.replace(step, course=step.course.recorded())
