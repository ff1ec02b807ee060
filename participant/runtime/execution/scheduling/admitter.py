"""Under load, moves agents from the admission queue to the ready queue, and loads them only then.

`participant.agents.admission.turn_queue` decides the order. This module decides how many to admit, and when.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.admission.breaker import PROBE_NS

if TYPE_CHECKING:
    from collections.abc import Sized

    from participant.agents.admission.fair_queue import Flow
    from participant.agents.admission.turn_queue import TurnQueue
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.execution.scheduling.commit_batch import CommitBatch
    from participant.runtime.execution.scheduling.interfaces import AgentLoader, TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue
    from participant.runtime.execution.scheduling.wake_ups import WakeUps
    from protocol.envelope import Envelope
    from protocol.shards import Shards

_ADMITTED_AT_ONCE: Final = 32
"""Turns that start before their steps can show, one loop iteration later, whether there is capacity for more."""
_CROWD: Final = 128
"""With this many agents in memory, further ones are loaded only when their turns can start. Creating all agents of a
fan-out at once would hold the event loop, and every heartbeat and epoch would then scan them while they wait."""


class Admitter:
    """Admits one participant's agents in small groups."""

    def __init__(
        self,
        *,
        clock: Clock,
        admission: TurnQueue,
        queue: ReadyQueue,
        wake_ups: WakeUps,
        batch: CommitBatch,
        loader: AgentLoader,
        listener: TurnListener,
        postponed: Sized,
    ) -> None:
        self._postponed = postponed
        """The turns that wait for the effect ledger to load. They will all ask for a step at once."""
        self._clock = clock
        self._admission = admission
        self._queue = queue
        self._wake_ups = wake_ups
        self._batch = batch
        self._loader = loader
        self._listener = listener
        self._flows = admission.flows
        self._flows.on_open = self._flow_opened
        self._flows.throttle.on_open = self._flow_opened
        self._breaker = admission.breaker
        self._breaker.on_release = self._released
        self._probe_timer: Cancellable | None = None
        self.unserved = 0
        """Positive until the ready queue has served the agents that were admitted last."""

    def stop(self) -> None:
        """Stop permanently."""
        self._admission.halt()
        if self._probe_timer is not None:
            self._probe_timer.cancel()

    @property
    def crowded(self) -> bool:
        """Whether so many agents are ready or loading that further ones should stay out of memory."""
        return (
            len(self._queue.ready) >= _CROWD
            or len(self._queue.ready) + self._loader.loading_count() >= self._flows.max_steps
        )

    def defers(self, envelope: Envelope, data: bytes) -> bool:
        """Put a message into the backlog if its agent should not be loaded yet. Return whether it went there."""
        has_room = len(self._queue.agents) < min(_CROWD, self._flows.max_steps)
        controls = self._admission.controls
        may_run = controls is None or not controls.mode_of(envelope)
        needs_no_queue = has_room and may_run and envelope.target not in self._admission.backlog.by_agent
        return not needs_no_queue and self._admission.defers(envelope, data, crowded=self.crowded)

    def _flow_opened(self, flow: Flow) -> None:
        if self._admission.queue.flows:
            self._admission.queue.unblock(flow)
            self._listener.wake()

    def _released(self, flow: Flow, agent: str) -> None:
        self._admission.queue.push(flow, agent)
        self._listener.wake()

    def _schedule_probe(self) -> None:
        if self._breaker.withheld and self._probe_timer is None:
            self._probe_timer = self._clock.call_at(self._clock.now() + PROBE_NS, self._probe)

    def _probe(self) -> None:
        self._probe_timer = None
        self._admission.probe()
        self._schedule_probe()

    def may_admit(self) -> bool:
        """Whether an agent waits for admission, and there is capacity to load it."""
        on_their_way = self._loader.loading_count() + len(self._postponed)
        return self._admission.is_ready and on_their_way < self._flows.max_steps

    def admit(self, held: Shards) -> None:
        """Move a few agents from the admission queue to the ready queue, except those in `held` shards."""
        ready = self._queue.ready
        if not ready:
            self.unserved = 0
        elif len(ready) - max(0, self.unserved) > self._flows.max_steps:
            self._requeue_ready()
        if self.unserved > 0 or not self.may_admit():
            return
        self._batch.flush()  # loading an agent writes to the log, after the turns that have committed
        for _ in range(min(_ADMITTED_AT_ONCE, self._flows.max_steps)):
            admitted = self._admission.pop(held)
            if admitted is None:
                break
            agent, flow = admitted
            host = self._queue.agents[agent].host if agent in self._queue.agents else self._loader.load_admitted(agent)
            if host is not None:
                self._admission.admit(host, flow)
                self._queue.enqueue(self._queue.agents[agent])
        self.unserved = len(ready)
        self._schedule_probe()

    def _requeue_ready(self) -> None:
        """Move a burst from the ready queue, which is first come, first served, to where kinds take turns."""
        ready = self._queue.ready
        agents = list(ready)
        kept = max(0, self.unserved)
        ready.clear()
        for position, scheduled in enumerate(agents):
            host = scheduled.host
            # A retry that is due must pass through the scheduler, or its wake-up would fire in a loop.
            if position < kept or host.admitted or host.wait_until or host.retries or not host.mailbox:
                ready.append(scheduled)
            else:
                scheduled.queued = False
                host.touch()
                self._admission.add(host)
                self._wake_ups.schedule(scheduled)
        self.unserved = len(ready)
