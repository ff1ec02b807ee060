"""The interface through which the simulator observes a participant to check its invariants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from participant.machine.events import DeliverToAgents, Delivery, Effect, Event, MessageIngested

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.runtime.persistence.disk.turn_base import Recovered


class TurnLogObserver(Protocol):
    """Observes writes to the turn log, and recovery from it."""

    def log_recovered(self, recovered: Recovered | None, hosts: Iterable[AgentHost], number: int) -> None:
        """The log was replayed up to record `number`. `recovered` is None if there is no usable log."""
        ...

    def log_claimed(self, number: int) -> None:
        """This process has appended its first record after recovery, which fences earlier writers."""
        ...

    def log_begun(self, number: int) -> None:
        """The log restarts after this record, from the agents' current state."""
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
        """The participant's components were created. Nothing else has happened yet."""
        ...

    def event_arrives(self, event: Event) -> None:
        """The machine is about to be given an event."""
        ...

    def effects_ordered(self, event: Event, effects: Sequence[Effect]) -> None:
        """The state machine returned these effects for an event. None has been executed yet."""
        ...

    def effect_begins(self, effect: Effect) -> None:
        """An effect is about to be executed."""
        ...

    def effects_done(self) -> None:
        """All effects of one event have been executed."""
        ...

    def outputs_emitted(self, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """A turn has committed with these outputs: id, sink, payload."""
        ...

    def turn_failed(self, outcome: DeadLettered | Stopped | Parked) -> None:
        """A turn has failed and will not be retried automatically."""
        ...

    def fell_asleep(self, host: AgentHost) -> None:
        """An idle agent was evicted from memory."""
        ...

    def woke(self, host: AgentHost) -> None:
        """A sleeping agent's state was loaded again."""
        ...

    def forgotten(self, agent: str) -> None:
        """An agent was permanently deleted."""
        ...

    def crashed(self, error: BaseException) -> None:
        """The participant ends because of an unexpected exception."""
        ...


def observed(observer: Observer, execute: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap an effect handler so that it notifies the observer first.

    Without an observer nothing is wrapped, so watching costs nothing.
    """

    def wrapper(effect: Effect) -> None:
        observer.effect_begins(effect)
        execute(effect)

    return wrapper


def observed_input(observer: Observer | None, deliver: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
    """Wrap the input fast path, which bypasses the state machine, to report the equivalent event and effect."""
    if observer is None:
        return deliver

    def wrapper(delivery: Delivery) -> None:
        event = MessageIngested(delivery)
        effect = DeliverToAgents([delivery], "")
        observer.event_arrives(event)
        observer.effects_ordered(event, (effect,))
        observer.effect_begins(effect)
        deliver(delivery)
        observer.effects_done()

    return wrapper
