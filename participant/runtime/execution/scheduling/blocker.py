"""Keeps agents out of the ready queue while they must not run.

An agent is *blocked* for one of these reasons:
    * Its shard is *held*, because it is being handed over to another participant.
    * The thread of its abandoned turn still runs. A new turn would share the agent's state with that thread.
    * Its state is not loaded yet (`AgentHost.stored_snapshot`).
    * Its next turn needs records that are still being loaded from the effect ledger.

A blocked agent is marked as queued (`ScheduledAgent.queued`) although it is not in the queue. So the delivery of a
message checks one flag instead of all these reasons, and messages simply collect in the mailbox.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from protocol.errors import SnapshotError
from protocol.shards import NO_SHARDS

if TYPE_CHECKING:
    import asyncio
    import contextvars
    from collections.abc import Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.scheduling.interfaces import TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue, ScheduledAgent
    from participant.runtime.execution.scheduling.wake_ups import WakeUps
    from participant.runtime.execution.steps.runner import StepRunner


class Blocker:
    """Blocks and unblocks one participant's agents."""

    def __init__(
        self,
        *,
        queue: ReadyQueue,
        wake_ups: WakeUps,
        listener: TurnListener,
        steps: StepRunner | None,
        tasks: TaskSet,
        context: contextvars.Context,
    ) -> None:
        self._queue = queue
        self._wake_ups = wake_ups
        self._listener = listener
        self._steps = steps
        self._tasks = tasks
        self._context = context
        self.loads: set[asyncio.Task[None]] = set()
        """The waits of `block_until_loaded`. A turn follows each, so the participant is not idle."""
        self.running = False
        """See `TurnScheduler.running`."""
        self.held = NO_SHARDS
        """Shards whose agents start no turns. See `TurnScheduler.hold`."""

    def runs_here(self, host: AgentHost) -> bool:
        """Whether an agent may act. After a rollback or a handover, its id may belong to another host object."""
        scheduled = self._queue.agents.get(host.id)
        return self.running and scheduled is not None and scheduled.host is host and host.id not in self.held

    def block(self, agents: Sequence[ScheduledAgent]) -> None:
        """Keep agents from running, and their timers from firing, until `unblock`."""
        self._queue.block(agents)
        self._wake_ups.cancel(agents)

    def unblock(self, scheduled: ScheduledAgent) -> None:
        """Let an agent run again, unless its state is still to be loaded."""
        scheduled.queued = scheduled.host.stored_snapshot is not None
        if self.running:
            self._wake_ups.schedule(scheduled)
            self._queue.enqueue(scheduled)
        self._listener.wake()

    def block_until_loaded(self, scheduled: ScheduledAgent, turn_id: bytes) -> None:
        """Block an agent that is not in the queue until the ledger's entries for a turn are loaded."""
        host = scheduled.host
        steps = self._steps
        assert steps is not None, "only a ledger takes time"
        scheduled.queued = True

        async def resume() -> None:
            with contextlib.suppress(SnapshotError):  # this error shuts the participant down
                await steps.histories.wait_earlier(host, turn_id)
                # A rollback or a handover may have begun during the wait.
                if self._queue.agents.get(host.id) is scheduled and host.id not in self.held:
                    self.unblock(scheduled)
                else:
                    self._listener.wake()
            self.loads.discard(load)  # before the driver's next check, which may precede the callback below

        load = self._tasks.spawn(resume(), name=f"postponed turn of {host.id}", context=self._context.copy())
        self.loads.add(load)
        load.add_done_callback(self.loads.discard)

    def thread_ended(self, host: AgentHost) -> None:
        """Unblock an agent because the thread of its abandoned turn has ended."""
        scheduled = self._queue.agents.get(host.id)
        if scheduled is not None and scheduled.host is host and host.id not in self.held:
            self.unblock(scheduled)
        self._listener.wake()
