"""Wakes agents when a timer, a retry or a suspended turn is due.

All agents share one heap and one timer of the clock. An entry that an earlier one has superseded stays in the heap, and
is ignored when it comes up.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.execution.scheduling.interfaces import TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue, ScheduledAgent


class WakeUps:
    """The scheduled wake-ups of one participant's agents."""

    def __init__(self, clock: Clock, queue: ReadyQueue, listener: TurnListener) -> None:
        self._clock = clock
        self._queue = queue
        self._listener = listener
        self._heap: list[tuple[int, int, ScheduledAgent]] = []
        self._ordinal = 0
        """Orders entries with the same instant."""
        self._dropped = 0
        """The number of entries whose agents were dropped."""
        self._timer: Cancellable | None = None
        self._timer_at = 0
        self._stopped = False

    def __len__(self) -> int:
        return len(self._heap)

    def schedule(self, scheduled: ScheduledAgent) -> None:
        """Set a wake-up for an agent's next timer or attempt."""
        at = scheduled.host.next_wake()
        # An agent in the queue needs no wake-up: this is called again after its turns.
        if at is None or scheduled.queued or (scheduled.wake_at and scheduled.wake_at <= at):
            return
        scheduled.wake_at = at
        if at in scheduled.wakes:
            return
        scheduled.wakes += (at,)
        self._ordinal += 1
        heappush(self._heap, (at, self._ordinal, scheduled))
        self._arm()

    def cancel(self, agents: Sequence[ScheduledAgent]) -> None:
        """Remove all wake-ups of these agents."""
        if any(scheduled.wakes for scheduled in agents):
            cancelled = set(agents)
            self._heap[:] = sorted(wake for wake in self._heap if wake[2] not in cancelled)
        for scheduled in agents:
            scheduled.wake_at = 0
            scheduled.wakes = ()

    def dropped(self, scheduled: ScheduledAgent) -> None:
        """Remove a dropped agent's entries lazily. They are harmless, because it has no work."""
        self._dropped += len(scheduled.wakes)
        if 2 * self._dropped > len(self._heap):
            self._dropped = 0
            self._heap[:] = sorted(wake for wake in self._heap if self._queue.agents.get(wake[2].host.id) is wake[2])

    def clear(self) -> None:
        """Remove all wake-ups."""
        self._heap.clear()
        self._disarm()

    def stop(self) -> None:
        """Wake no agent from now on."""
        self._stopped = True
        self._disarm()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self) -> None:
        if not self._heap or self._stopped:
            return
        at = self._heap[0][0]
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._clock.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self._clock.now()
        wakes = self._heap
        while wakes and wakes[0][0] <= now:
            at, _, scheduled = heappop(wakes)
            scheduled.wakes = tuple(other for other in scheduled.wakes if other != at)
            if scheduled.wake_at != at:
                continue
            scheduled.wake_at = 0
            host = scheduled.host
            host.resume_if_due(now)
            before = len(host.mailbox)
            if host.fire_timers(now):
                self._queue.mailbox_bytes += sum(
                    len(host.mailbox[index][1]) for index in range(before, len(host.mailbox))
                )
            self._queue.enqueue(scheduled)
            self.schedule(scheduled)
        self._arm()
        self._listener.wake()
