"""Suspends waiting turns, so that their agents can leave memory.

A coroutine cannot be saved. So the turn is abandoned, and the agent keeps only a note of what it waits for
(`AgentHost.suspended_turn`). When that wait ends, the turn is replayed from its journal.
`participant.runtime.execution.scheduling.suspension` decides for which turns this is safe.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.runtime.execution.scheduling.suspension import waits_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.admission.turn_queue import TurnQueue
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.scheduling.blocker import Blocker
    from participant.runtime.execution.scheduling.blocking import BlockingTurns
    from participant.runtime.execution.scheduling.handler_tasks import HandlerTask, HandlerTasks
    from participant.runtime.execution.scheduling.interfaces import TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue
    from participant.runtime.execution.scheduling.wake_ups import WakeUps
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.sleeping_turns import SleepingTurn


class Suspender:
    """Suspends and resumes one participant's turns."""

    def __init__(
        self,
        *,
        clock: Clock,
        queue: ReadyQueue,
        wake_ups: WakeUps,
        blocker: Blocker,
        handlers: HandlerTasks,
        threads: BlockingTurns,
        admission: TurnQueue,
        steps: StepRunner | None,
        calls: CallRunner,
        listener: TurnListener,
    ) -> None:
        self._clock = clock
        self._queue = queue
        self._wake_ups = wake_ups
        self._blocker = blocker
        self._handlers = handlers
        self._threads = threads
        self._admission = admission
        self._steps = steps
        self._calls = calls
        self._listener = listener
        self.count = 0
        """How many turns have been suspended."""

    def suspend(self, hosts: Iterable[AgentHost], *, throttled: bool = False) -> None:
        """Suspend these agents' turns if they are only waiting. Each is replayed when its wait ends.

        `throttled` turns wait for permits, and the caller must recall them.
        """
        handlers_by_task: dict[object, HandlerTask] = {}
        for position, host in enumerate(hosts):
            if host.turn is None:
                continue
            waits = waits_of(host, self._steps, self._calls, throttled=throttled)
            if waits is None:
                continue
            if throttled:
                # Distinct times keep the order after a restart.
                waits = replace(waits, throttled=True, until=self._clock.now() + position)
            if not handlers_by_task:
                handlers_by_task = {handler.task: handler for handler in self._handlers.running}
            self._handlers.cancel(handlers_by_task[host.turn.task])
            host.state.rollback()  # the replay must start from the state that the first run saw
            took = self._clock.now() - host.turn.began
            host.turn.abandon()
            self._keep_waiting(host, waits, throttled=throttled)
            if host.history is not None:
                host.history.sleeps(host, took)
        self._listener.wake()

    def resume(self, host: AgentHost) -> None:
        """Replay a suspended turn, as soon as its agent is awake."""
        host.suspended_turn = None
        host.touch()
        self._queue.enqueue(self._queue.agents[host.id])
        self._listener.wake()

    def _keep_waiting(self, host: AgentHost, waits: SleepingTurn, *, throttled: bool) -> None:
        """Let an agent wait in place of its abandoned turn."""
        scheduled = self._queue.agents[host.id]
        self._threads.abandon(host)
        if host in self._threads.abandoned:
            self._blocker.block([scheduled])
        host.suspended_turn = host.last_suspended_turn = waits
        if not throttled:
            self._admission.stall(host, self._admission.flows.of_turn(host))
        host.touch()  # the next epoch must save the note
        self._queue.flag(host)  # heartbeats must still report its questions
        self._wake_ups.schedule(scheduled)
        self.count += 1
