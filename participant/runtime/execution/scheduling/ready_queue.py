"""The agents that are in memory, and the queue of those that may have a turn to run. No I/O."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.hosting.host import AgentHost
    from protocol.control.load import TurnTime
    from protocol.measures import DurationHistogram


class ScheduledAgent:
    """One agent's scheduling state."""

    __slots__ = ("host", "queued", "shard_time", "times", "wake_at", "wakes")

    def __init__(self, host: AgentHost, times: DurationHistogram, shard_time: TurnTime) -> None:
        self.host = host
        self.times = times
        """The turn duration histogram, shared by all agents of the kind."""
        self.shard_time = shard_time
        self.queued = False
        """Whether `ReadyQueue.enqueue` must skip it: it is in the queue already, or is blocked."""
        self.wake_at = 0
        """This agent's earliest entry in the wake-up heap, or 0."""
        self.wakes: tuple[int, ...] = ()
        """All of this agent's instants in the heap, to avoid duplicate entries."""


class ReadyQueue:
    """Serves agents first come, first served. The scheduler's hot paths use the attributes directly."""

    def __init__(self) -> None:
        self.agents: dict[str, ScheduledAgent] = {}
        self.ready: deque[ScheduledAgent] = deque()
        self.mailbox_bytes = 0
        """Bytes of the encoded messages in all mailboxes, including those of running turns."""
        self.flagged: dict[AgentHost, None] = {}
        """The agents that may have failed messages or open questions."""

    def block(self, agents: Sequence[ScheduledAgent]) -> None:
        """Remove agents from the queue. They stay marked as queued, so nothing enqueues them again."""
        if any(scheduled.queued for scheduled in agents):
            blocked = set(agents)
            others = [scheduled for scheduled in self.ready if scheduled not in blocked]
            self.ready.clear()
            self.ready.extend(others)
        for scheduled in agents:
            scheduled.queued = True

    def enqueue(self, scheduled: ScheduledAgent) -> None:
        """Queue an agent if it has messages, unless it is running, queued or blocked."""
        host = scheduled.host
        if not scheduled.queued and host.turn is None and (host.mailbox or host.retries):
            scheduled.queued = True
            self.ready.append(scheduled)

    def flag(self, host: AgentHost) -> None:
        """Include an agent in `TurnScheduler.needing_attention` for as long as it qualifies."""
        self.flagged[host] = None

    def prune_flags(self) -> None:
        """Unflag the agents that no longer qualify."""
        self.flagged = dict.fromkeys(filter(_keeps_flag, self.flagged))


def _keeps_flag(host: AgentHost) -> bool:
    if host.retries or host.dead_letters or host.stopped or host.questions:
        return True
    if host.turn is not None and len(host.mailbox) == 1:
        # A first attempt may wait for hours, as in a batch. If it fails or is suspended, that flags the agent again.
        return host.mailbox[0][0].attempts > 0 or host.version_hold is not None
    return bool(host.mailbox)  # a failed or parked message may be anywhere in it
