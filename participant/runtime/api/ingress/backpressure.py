"""Decides whether a participant has capacity for more external input.

Messages in flight drain on their own, so excess input is refused until they have. *Held* messages do not drain, because
their agent is missing, unreachable, stopped or waiting. They count only against input for that agent, up to a total
that protects the memory of the process.

The more is held for other agents, the less one agent may add, so it takes dozens of full mailboxes to reach that total.
Source: Choudhury & Hahne 1998, "Dynamic queue length thresholds for shared-memory packet switches".
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.errors import Overloaded
from protocol.ids import AgentId
from protocol.limits import UNROUTED_BYTES_MAX, UNROUTED_MESSAGES_MAX

if TYPE_CHECKING:
    from collections.abc import Collection

    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core

_RECOUNT_FACTOR: Final = 20
"""A mailbox count is cached for this multiple of its duration, so counting uses at most 5% of the time."""
_SHARES: Final = 3
"""A blocked agent may use the capacity that other agents leave free, divided by this number."""
_CHEAP_COUNT: Final = 1_000
"""With fewer agents and held messages than this, they are counted each time."""


class Backpressure:
    def __init__(self, core: Core, *, scheduler: TurnScheduler, bytes_max: int) -> None:
        self._core = core
        self._scheduler = scheduler
        self.bytes_max = bytes_max
        self._held: dict[str, int] = {}
        """Held bytes by agent. The agents of an unreachable participant are counted under its id."""
        self._held_bytes = 0
        self._largest = ""
        self._valid_until = 0

    def require_capacity(self, agent: str) -> None:
        """Raise `Overloaded` unless input for this agent can be accepted now."""
        core = self._core
        router = core.machine.router
        # The router does not limit the backlog of an agent whose host has left, because a deploy must not fail turns.
        backlog = router.backlogs.get(agent)
        if backlog is not None and (
            backlog.size >= UNROUTED_BYTES_MAX or backlog.senders.total() >= UNROUTED_MESSAGES_MAX
        ):
            waiting = f"{backlog.senders.total()} messages of {backlog.size} bytes"
            raise Overloaded(f"nobody hosts {agent}, and {waiting} are already waiting for it")
        in_flight = core.machine.outgoing_bytes + router.unrouted_bytes + self._scheduler.queue.mailbox_bytes
        limit = self.bytes_max
        if core.roster.backlog.size >= UNROUTED_BYTES_MAX + 3 * limit:
            self._check_backlog(agent)
        if in_flight <= limit:
            return
        self._count()
        topology = core.machine.topology
        host = None if topology is None else topology.host_of(AgentId(agent))
        if host is not None and host in self._held:
            agent = host
        own = self._held.get(agent, 0)
        held_for_others = self._held_bytes - own
        held_limit = self.held_bytes_max
        if in_flight - min(held_for_others, held_limit) <= limit and own * _SHARES <= max(
            0, held_limit - held_for_others
        ):
            return
        reason = f"{in_flight} bytes are in flight at {core.id}; the limit is {limit}"
        cause = agent if agent in self._held else self._largest
        if cause:
            reason += f". {self._held[cause]} of them wait for {cause}, {self._why(cause)}; see `cleancut doctor`"
        raise Overloaded(reason)

    @property
    def held_bytes_max(self) -> int:
        """Beyond this total, held messages count against all input."""
        return UNROUTED_BYTES_MAX + 2 * self.bytes_max

    def held(self) -> Collection[str]:
        """Return the agents, and the unreachable participants, whose messages are held."""
        self._count()
        return self._held.keys()

    def _check_backlog(self, agent: str) -> None:
        """Refuse input for the kinds that have filled the backlog. Others, such as a chat, still get through."""
        kind = agent.partition("/")[0]
        size = self._core.roster.backlog.bytes_by_kind[kind]
        if size * _SHARES > self.bytes_max:
            raise Overloaded(
                f"{size} bytes of messages wait for agents of kind {kind} at {self._core.id}; "
                "retry when the backlog has shrunk, or raise in_flight_bytes_max"
            )

    def _why(self, agent: str) -> str:
        if agent in self._core.machine.router.backlogs:
            return "which nobody hosts"
        if "/" not in agent:
            return "an unreachable participant"
        return "which has stopped, or waits in a turn, for a retry or for a decision"

    def _count(self) -> None:
        core = self._core
        began = core.clock.stopwatch()
        if began < self._valid_until:
            return
        router = core.machine.router
        # Without a topology no agent runs here yet: all messages wait, and none of them for long.
        held = {agent: backlog.size for agent, backlog in router.backlogs.items()} if core.machine.topology else {}
        held |= {peer.id: peer.outgoing_bytes for peer in router.peers() if peer.outgoing_bytes and not peer.connected}
        work = len(held) + len(core.roster.hosts)
        held_shards = self._scheduler.blocker.held or ()  # unlike shards, an empty tuple needs no hash of each id
        for host in core.roster.hosts:
            if not (host.mailbox or host.retries):
                continue
            failed_before = host.mailbox and host.mailbox[0][0].attempts
            waits = (
                host.turn is not None or host.parked is not None or host.stored_snapshot is not None or host.wait_until
            )
            if (
                failed_before
                or waits
                or host.stopped
                or host.lacks_code
                or host.hold_reason
                or host.retries
                or (self._scheduler.controls is not None and host.id in self._scheduler.controls.blocked)
                or host.id in held_shards
            ):
                messages = host.unhandled()
                held[host.id] = sum(len(data) for _, data in messages)
                work += len(messages)
        self._held = held
        self._held_bytes = sum(held.values())
        self._largest = max(held, key=held.__getitem__, default="")
        if work > _CHEAP_COUNT:
            self._valid_until = began + _RECOUNT_FACTOR * (core.clock.stopwatch() - began)
