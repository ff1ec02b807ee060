"""Listeners of the driver's parts. They turn reports into events for the machine or for users, or end the participant."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from participant.events import (
    OutputDiverged,
    OutputRefused,
    QuestionAsked,
    SinkFailing,
    StepInDoubt,
    TurnDiverged,
)
from participant.machine.events import EpochWanted, LogSynced, TurnCommitted
from participant.runtime.turns.calls import Surroundings
from protocol.errors import FencedError, SnapshotError
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.failures.policies import DeadLettered, RetryAfter, Stopped
    from participant.agents.host import AgentHost
    from participant.effects.parked import Parked
    from participant.machine.events import Delivery, LocalFailed, LocalPersisted, LocalProgressed
    from participant.runtime.driver import Driver
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep
    from protocol.ids import AgentId
    from protocol.outputs.output import Output

log = logging.getLogger("cleancut.participant")


class _Listener:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def epoch_wanted(self, reason: str) -> None:
        """An agent asks for an epoch, or a part that holds much and could then free it."""
        self._driver.feed(EpochWanted(reason=reason))


class TurnOutcomes(_Listener):
    """See `TurnListener`."""

    def __init__(self, driver: Driver) -> None:
        super().__init__(driver)
        self.wake = driver.wake  # no method of our own, to save a call: this runs with each delivery

    def turn_committed(self, sends: list[Delivery]) -> None:
        """See `TurnListener`."""
        self._driver.step(TurnCommitted(sends))

    def outputs_emitted(self, host: AgentHost, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        """See `TurnListener`."""
        driver = self._driver
        if driver.observer is not None:
            driver.observer.outputs_emitted(outputs)
        driver.output_delivery.emitted(host, outputs)
        driver.activity.emitted()

    def turn_failed(self, outcome: DeadLettered | Stopped) -> None:
        """See `TurnListener`."""
        driver = self._driver
        if driver.observer is not None:
            driver.observer.turn_failed(outcome)
        driver.failures.turn_failed(outcome)

    def turn_to_retry(self, message: Envelope, outcome: RetryAfter) -> None:
        """See `TurnListener`."""
        if self._driver.turn_log is not None:
            self._driver.turn_log.failed(message, outcome)

    def turn_parked(self, outcome: Parked) -> None:
        """See `TurnListener`."""
        driver = self._driver
        if driver.observer is not None:
            driver.observer.turn_failed(outcome)
        if driver.steps is not None:
            driver.steps.turn_parked()
        driver.coordinators.say_who_waits()
        if outcome.asked > 1:
            return  # it was reported before
        log.warning("agent %s is parked: %s", outcome.agent, outcome.reason)
        event = StepInDoubt if outcome.cause == "in-doubt" else TurnDiverged
        driver.events.tell(event(agent=outcome.agent, step=outcome.step, token=outcome.token, reason=outcome.reason))


class CallSurroundings(_Listener, Surroundings):
    """See `Surroundings`."""

    def wall(self) -> int:
        """See `Surroundings`."""
        return read_clocks().wall

    def is_there(self, agent: str) -> bool:
        """See `Surroundings`."""
        return self._driver.machine.router.reaches(agent)

    def no_way(self, agent: AgentId) -> str:
        """See `Surroundings`."""
        me, topology = self._driver.id, self._driver.machine.topology
        host = None if topology is None else topology.host_of(agent)
        if topology is None or host in {None, me} or self._driver.machine.router.is_away(agent):
            return ""
        if host in topology.targets_of(me) and host in topology.sources_of(me):
            return ""
        return f"a call needs channels from {me} to {host} and back; name each in the other's targets="

    def log_call(self, agent: str, entry: FinishedStep | None, sends: list[Delivery]) -> None:
        """See `Surroundings`."""
        if self._driver.turn_log is not None:
            self._driver.turn_log.called(agent, entry, self._driver.turn_log.route(sends, self._driver.machine))

    def log_signals(self, agent: str, signals: list[Delivery]) -> None:
        """See `Surroundings`."""
        if self._driver.turn_log is not None:
            self._driver.turn_log.signals(agent, signals)

    def ended(self, request: bytes) -> None:
        """See `Surroundings`."""
        self._driver.replies.ended(request)


class StepOutcomes(_Listener):
    """See `StepListener`."""

    def question_asked(self, agent: str, token: str, question: object, expires_in: float | None) -> None:
        """See `StepListener`."""
        self._driver.events.tell(QuestionAsked(agent=agent, token=token, question=question, expires_in=expires_in))

    def step_settled(self, token: str) -> None:
        """See `StepListener`."""
        self._driver.settled(token)

    def effects_failed(self, error: SnapshotError) -> None:
        """See `LedgerListener`."""
        self._driver.end(error)


class DeliveryOutcomes(_Listener):
    """See `DeliveryListener`."""

    def output_refused(self, output: Output, reason: str) -> None:
        """See `DeliveryListener`."""
        self._driver.events.tell(OutputRefused(output=output, reason=reason))

    def output_diverged(self, output: Output) -> None:
        """See `DeliveryListener`."""
        self._driver.events.tell(OutputDiverged(output=output))

    def sink_failing(self, sink: str, reason: str) -> None:
        """See `DeliveryListener`."""
        self._driver.events.tell(SinkFailing(sink=sink, reason=reason))

    def sink_fenced(self, reason: str) -> None:
        """See `DeliveryListener`."""
        self._driver.end(FencedError(reason))


class TurnLogOutcomes(_Listener):
    """See `TurnLogListener`."""

    def turns_durable(self, number: int) -> None:
        """See `TurnLogListener`. Messages and outputs that the log covers may now leave."""
        driver = self._driver
        assert driver.turn_log is not None, "turns are logged"
        through = driver.turn_log.outputs_through(number)
        if through:
            driver.output_delivery.logged(through)
        driver.feed(LogSynced(number))

    def turns_failed(self, error: SnapshotError) -> None:
        """See `TurnLogListener`."""
        self._driver.end(error)


class EpochOutcomes(_Listener):
    """See `EpochWriterListener`."""

    def local_persisted(self, event: LocalPersisted) -> None:
        """See `EpochWriterListener`. The part is reported once the logs, too, durably hold everything up to its cut."""
        driver = self._driver
        if driver.turn_log is not None:
            driver.turn_log.persisted(event.epoch, event.snapshot, event.repeated)
        if driver.turn_log is None and driver.input.log is None:
            driver.feed(event)
        else:
            driver.tasks.spawn(self._covered(event), name=f"log up to epoch {event.epoch}")

    async def _covered(self, event: LocalPersisted) -> None:
        driver = self._driver
        try:
            if driver.turn_log is not None:
                await driver.turn_log.covered()
            if driver.input.log is not None:
                await driver.input.log.noted(event.epoch)
        except SnapshotError:
            return  # the log has reported its error itself, or the epoch is over
        driver.feed(event)

    def local_failed(self, event: LocalFailed) -> None:
        """See `EpochWriterListener`."""
        log.warning("epoch %d failed here in phase %s: %s", event.epoch, event.phase, event.cause)
        self._driver.feed(event)

    def local_progressed(self, event: LocalProgressed) -> None:
        """See `EpochWriterListener`."""
        self._driver.feed(event)
