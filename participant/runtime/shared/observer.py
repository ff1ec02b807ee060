"""An interface through which the simulator watches a participant, to compare what happens with what should."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from participant.machine.events import DeliverToAgents, MessageIngested

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.machine.events import Delivery, Effect, Event
    from participant.runtime.persistence.disk.turn_base import Recovered


class TurnLogObserver(Protocol):
    """Watches how the log of turns grows, and what a new process finds in it."""

    def log_recovered(self, recovered: Recovered | None, hosts: Iterable[AgentHost], number: int) -> None:
        """The agents have the state of the log up to this record. `recovered` is None if there is no usable log."""
        ...

    def log_claimed(self, number: int) -> None:
        """This process has written its first record behind those that it found. No other process can add to them any more."""
        ...

    def log_begun(self, number: int) -> None:
        """The log begins anew after this record, with the agents' current state."""
        ...

    def log_flushed(self, number: int) -> None:
        """Everything so far is in the log, up to this record. It may not be durable yet."""
        ...

    def log_cut(self, epoch: int, number: int) -> None:
        """The local state of an epoch was recorded directly after this record."""
        ...


class Observer(TurnLogObserver, Protocol):
    """Watches a participant. Each method is called at the moment when something happens.

    That is in the middle of the participant's work, so a method must return at once and change nothing.
    """

    def begins(self, driver: Any) -> None:  # noqa: ANN401 - the `Driver`, whose module imports this one
        """The participant's parts were made. Nothing else has happened yet."""
        ...

    def event_arrives(self, event: Event) -> None:
        """The machine is about to be given an event."""
        ...

    def effects_ordered(self, event: Event, effects: Sequence[Effect]) -> None:
        """The machine has answered an event with these effects. None is carried out yet."""
        ...

    def effect_begins(self, effect: Effect) -> None:
        """An effect is about to be carried out."""
        ...

    def effects_done(self) -> None:
        """All effects of one answer are carried out."""
        ...

    def outputs_emitted(self, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has committed with these outputs: id, sink, payload."""
        ...

    def turn_failed(self, outcome: DeadLettered | Stopped | Parked) -> None:
        """A turn has failed, and its message does not simply wait for its next attempt."""
        ...

    def fell_asleep(self, host: AgentHost) -> None:
        """An agent leaves memory."""
        ...

    def woke(self, host: AgentHost) -> None:
        """A sleeping agent has its state again."""
        ...

    def forgotten(self, agent: str) -> None:
        """An agent ends for good."""
        ...

    def crashed(self, error: BaseException) -> None:
        """The participant ends because of an unexpected exception."""
        ...


def observed(observer: Observer, carry_out: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap the function that carries out one kind of effect, so that it tells the observer first.

    Without an observer nothing is wrapped, so watching costs nothing.
    """

    def told(effect: Effect) -> None:
        observer.effect_begins(effect)
        carry_out(effect)

    return told


def observed_input(observer: Observer | None, deliver: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
    """Wrap the shortcut that takes input past the machine. The observer sees the event and the effect that it stands for."""
    if observer is None:
        return deliver

    def told(delivery: Delivery) -> None:
        event, effect = MessageIngested(delivery), DeliverToAgents([delivery], "")
        observer.event_arrives(event)
        observer.effects_ordered(event, (effect,))
        observer.effect_begins(effect)
        deliver(delivery)
        observer.effects_done()

    return told
