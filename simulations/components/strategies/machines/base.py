"""Types shared by all checkpointing strategies: messages, states, events and effects.

Participants are numbered from 0. A *job* is an external input that travels between participants, one turn per hop.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from protocol.plain import Plain

OUTSIDE: Final = -1
"""The source of a job's first message. External input is durable, and is redelivered after a rollback."""


class Message(Plain, frozen=True, array_like=True):
    """A message of the application. It causes turn `hop` of its job."""

    source: int
    target: int
    number: int
    """Sequence number on its channel, from 1."""
    job: int
    hop: int
    value: int = 0
    """The sender's state digest, so a message resent after a rollback may differ from the original."""
    piggyback: Any = None


class Marker(Plain, frozen=True):
    """The cut of an epoch on one channel."""

    source: int
    target: int
    epoch: int


class State(NamedTuple):
    """The application's state in one participant."""

    turns: int
    digest: int
    """Depends on all messages so far, and on their order."""
    handled: tuple[int, ...]
    """Number of the last message of each source. The last entry is for `OUTSIDE`."""
    sent: tuple[int, ...]

    def after(self, message: Message, target: int | None) -> State:
        """The state after a turn that handles `message` and sends one to `target`."""
        handled = list(self.handled)
        sent = list(self.sent)
        handled[message.source] = message.number
        if target is not None:
            sent[target] += 1
        digest = (self.digest * 1_000_003 + message.value * 8191 + message.job * 131 + message.hop + 1) % (2**61 - 1)
        return State(self.turns + 1, digest, tuple(handled), tuple(sent))


class Checkpoint(NamedTuple):
    """A state, with what the strategy keeps beside it. Number 0 is the start."""

    number: int
    state: State
    messages: tuple[Message, ...] = ()
    clock: Any = None


class Topology(NamedTuple):
    """The channels of each participant."""

    sources: tuple[tuple[int, ...], ...]
    targets: tuple[tuple[int, ...], ...]


# --- events ---------------------------------------------------------------------------------------------------------


class Due(Plain, frozen=True):
    """The participant's checkpoint timer has fired, or the coordinator has requested an epoch."""

    epoch: int = 0


class Arrived(Plain, frozen=True):
    """An item has come over a channel. A message now waits for its turn."""

    item: Message | Marker


class Delivering(Plain, frozen=True):
    """A message is about to change the state."""

    message: Message


class Handled(Plain, frozen=True):
    """A turn has changed the state. Its outgoing message is held until the machine emits `Send`."""

    message: Message
    sends: Message | None


class Synced(Plain, frozen=True):
    """A turn is durable in the log."""

    turn: Handled


Event: TypeAlias = Due | Arrived | Delivering | Handled | Synced

# --- effects --------------------------------------------------------------------------------------------------------


class Send(Plain, frozen=True):
    """Put an item on its channel."""

    item: Message | Marker
    piggyback_bytes: int = 0


class Cut(Plain, frozen=True):
    """Capture the state now, excluding any turn in progress."""

    forced: bool = False


class Store(Plain, frozen=True):
    """Write the state of the last `Cut` as a checkpoint."""

    number: int
    messages: tuple[Message, ...] = ()
    clock: Any = None


class Block(Plain, frozen=True):
    """Handle no message of this source until `Unblock`."""

    source: int


class Unblock(Plain, frozen=True):
    """Handle messages of all sources again."""


class Append(Plain, frozen=True):
    """Write a turn to the log. `Synced` follows."""

    turn: Handled


Effect: TypeAlias = Send | Cut | Store | Block | Unblock | Append
Effects: TypeAlias = tuple[Effect, ...]

# --- recovery -------------------------------------------------------------------------------------------------------


class SurvivingState(NamedTuple):
    """What one participant has after a failure."""

    checkpoints: Sequence[Checkpoint]
    log: Sequence[Handled]
    memory: Checkpoint | None
    """Its in-memory state, or None for the failed participant."""


class Restore(NamedTuple):
    """The point from which one participant resumes."""

    checkpoint: Checkpoint
    state: State
    """The checkpoint's state, or a later one replayed from the log."""


class Plan(NamedTuple):
    """A recovery plan."""

    line: dict[int, Restore]
    """The recovery line, for the participants that roll back. Their channels are cleared in both directions."""
    messages: list[Message]
    """Messages to redeliver on the cleared channels, in order."""


class Machine(ABC):
    """One participant's state machine for a strategy. It is recreated when the participant rolls back."""

    coordinated: ClassVar[bool] = False
    """Whether a coordinator triggers checkpoints, and all participants roll back to the same epoch."""
    logs: ClassVar[bool] = False
    """Whether turns are logged, so that other participants keep working during a recovery."""
    all_useful: ClassVar[bool] = False
    """Whether every checkpoint is guaranteed to belong to some consistent recovery line."""

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        self.me = me
        self.sources = topology.sources[me]
        self.targets = topology.targets[me]
        self.number = start.number
        """The number of the newest checkpoint."""

    @abstractmethod
    def step(self, event: Event, now: float) -> Effects:
        """Apply one event. The effects are carried out from left to right."""

    @classmethod
    @abstractmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        """Plan the recovery from a failure."""

    def unsaved(self) -> tuple[Message, ...]:
        """Messages that it keeps in memory for a recovery."""
        return ()


def send(message: Message | None) -> Effects:
    """Return the effect that sends a turn's message, if it has one."""
    return () if message is None else (Send(message),)
