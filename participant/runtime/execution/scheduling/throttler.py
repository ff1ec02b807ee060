"""Suspends and recalls the turns that wait long for a permit, by the rules of `participant.agents.admission.throttle`.

It acts only while messages wait for admission or turns are suspended, so a short queue costs no timer.
"""

from __future__ import annotations

import contextvars
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from protocol.control.tasks import PAUSED

if TYPE_CHECKING:
    from participant.agents.admission.throttle import Line
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.execution.scheduling.commit_batch import CommitBatch
    from participant.runtime.execution.scheduling.interfaces import AgentLoader
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler

_REVIEW_NS: Final = 250_000_000
_AT_ONCE: Final = 256
"""Turns that one review handles, so that it does not hold the event loop."""


class Throttler:
    """Drives one participant's `Throttle`."""

    def __init__(self, clock: Clock, scheduler: TurnScheduler, loader: AgentLoader, batch: CommitBatch) -> None:
        self._clock = clock
        self._scheduler = scheduler
        self._loader = loader
        self._batch = batch
        self._admission = scheduler.admission
        self._flows = scheduler.admission.flows
        self._throttle = self._flows.throttle
        self._throttle.on_change = self.watch
        self._timer: Cancellable | None = None

    def watch(self) -> None:
        """Schedule a review if there may be something to do."""
        throttle = self._throttle
        holds_back = throttle.short and (self._admission.queue.flows or throttle.suspended)
        if self._timer is None and (holds_back or throttle.shortened) and self._scheduler.running:
            # The timer must not belong to the turn that happens to be running.
            self._timer = contextvars.Context().run(self._clock.call_at, self._clock.now() + _REVIEW_NS, self._review)

    def _review(self) -> None:
        self._timer = None
        if self._scheduler.running and not self._scheduler.is_draining:
            self._suspend_surplus()
            self._recall()
        self.watch()

    def _suspend_surplus(self) -> None:
        throttle = self._throttle
        now = self._clock.now()
        surplus: dict[AgentHost, Line] = {}
        for step in list(throttle.short):
            wait = throttle.waits[step]
            if len(surplus) < _AT_ONCE and throttle.is_long(wait, now):
                if throttle.lengthen(step, self._flows.of_turn(wait.host)):
                    surplus[wait.host] = wait.line
                self._flows.remove(step)
        if not surplus:
            return
        self._scheduler.suspender.suspend(surplus, throttled=True)
        for host, line in surplus.items():
            if host.suspended_turn is not None and host.suspended_turn.throttled:
                throttle.suspend(replace(host.mailbox[0][0], body=b""), line)
                self._loader.evict_soon(host)

    def _recall(self) -> None:
        room = _AT_ONCE - self._loader.loading_count()
        self._batch.flush()  # loading an agent writes to the log, after the turns that have committed
        for line in list(self._throttle.shortened):
            if room <= 0:
                return
            # With a permit, a recalled turn may still have to wait for a slot.
            if len(self._flows.queueing.get(line.flow.group, {}).get(line.flow, ())) >= self._flows.max_steps:
                continue
            for message in self._throttle.recall(line, room):
                room -= 1
                controls = self._admission.controls
                if controls is not None and controls.mode_of(message) == PAUSED:
                    self._throttle.suspend(message, line._replace(paused=True))
                    continue
                agent = message.target
                scheduled = self._scheduler.queue.agents.get(agent)
                host = self._loader.load_admitted(agent) if scheduled is None else scheduled.host
                if host is not None and host.suspended_turn is not None:
                    host.admitted = True
                    self._throttle.keep(agent, line)
                    self._scheduler.suspender.resume(host)
