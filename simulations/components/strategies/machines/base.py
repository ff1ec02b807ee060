"""What all strategies share: messages, states, events and effects. Participants are numbered from 0."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from protocol.plain import Plain

OUTSIDE: Final = -1
"""Source of a job's first message. Outside input is durable, and comes again after a rollback."""


class Message(Plain, frozen=True, array_like=True):
    """A message of the application. It causes turn `hop` of its job."""

    source: int
    target: int
    number: int
    """Its place on its channel, from 1."""
    job: int
    hop: int
    value: int = 0
    """The sender's digest. So a message that is sent again after a rollback may be another one."""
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
        handled, sent = list(self.handled), list(self.sent)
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
    """The participant's timer has fired, or the coordinator has ordered an epoch."""

    epoch: int = 0


class Arrived(Plain, frozen=True):
    """An item has come over a channel. A message now waits for its turn."""

    item: Message | Marker


class Delivering(Plain, frozen=True):
    """A message is about to change the state."""

    message: Message


class Handled(Plain, frozen=True):
    """A turn has changed the state. What it sends leaves when the machine says so."""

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
    """Note the state now. A turn that is running has not happened."""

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


class Remains(NamedTuple):
    """What one participant has after a failure."""

    checkpoints: Sequence[Checkpoint]
    log: Sequence[Handled]
    memory: Checkpoint | None
    """Its present state. None: it is the one that failed."""


class Restore(NamedTuple):
    """Where one participant goes on."""

    checkpoint: Checkpoint
    state: State
    """That of the checkpoint, or a later one out of the log."""


class Plan(NamedTuple):
    """A recovery."""

    line: dict[int, Restore]
    """Those who go back. Their channels are emptied, in both directions."""
    messages: list[Message]
    """What these channels get instead, in order."""


class Machine(ABC):
    """One participant's part in a strategy. A participant that goes back gets a new one."""

    coordinated: ClassVar[bool] = False
    """A coordinator orders checkpoints, and all go back to one epoch."""
    logs: ClassVar[bool] = False
    """Turns are durable by themselves, and the others work on during a recovery."""
    all_useful: ClassVar[bool] = False
    """It promises that every checkpoint is part of some consistent line."""

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        self.me = me
        self.sources = topology.sources[me]
        self.targets = topology.targets[me]
        self.number = start.number
        """Of the newest checkpoint."""

    @abstractmethod
    def step(self, event: Event, now: float) -> Effects:
        """Apply one event. The effects are carried out from left to right."""

    @classmethod
    @abstractmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        """Plan the recovery from a failure."""

    def unsaved(self) -> tuple[Message, ...]:
        """Messages that it keeps in memory for a recovery."""
        return ()


def send(message: Message | None) -> Effects:
    """Let a turn's message leave, if there is one."""
    return () if message is None else (Send(message),)
