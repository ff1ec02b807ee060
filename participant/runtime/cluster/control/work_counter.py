"""Counts a participant's unfinished messages for its heartbeats. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.runtime.execution.scheduling.suspension import waits_for_limit
from protocol.control.work import Work

if TYPE_CHECKING:
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core

_REUSE_NS_PER_AGENT: Final = 4_000_000
"""A count may visit every agent in memory, so it is reused for longer if there are many."""
_REUSE_NS_MAX: Final = 10_000_000_000


class WorkCounter:
    def __init__(self, core: Core, scheduler: TurnScheduler) -> None:
        self._core = core
        self._scheduler = scheduler
        self._admission = scheduler.admission
        self._last = Work()
        self._valid_until = 0

    def count(self, *, waiting: int) -> Work:
        """Return a recent count. `waiting` is the number of open questions and steps in doubt."""
        now = self._core.clock.now()
        if now >= self._valid_until:
            self._last = self._scan()
            self._valid_until = now + min(_REUSE_NS_MAX, len(self._core.roster.hosts) * _REUSE_NS_PER_AGENT)
        return self._last._replace(waiting=waiting)

    def _scan(self) -> Work:
        roster = self._core.roster
        throttled = self._admission.flows.throttle.line_of
        queued = len(roster.backlog) + len(self._admission.due) + len(throttled)
        running = failed = 0
        # Without messages, only dead letters are left to count.
        for host in roster.hosts if self._scheduler.queue.mailbox_bytes else self._scheduler.flagged():
            failed += len(host.dead_letters)
            queued += len(host.unhandled())
            if not host.mailbox:
                continue
            if host.stopped:
                failed += 1
                queued -= 1
            elif host.questions or host.parked or host.suspended_turn:
                queued -= 1
            elif host.turn is not None and not waits_for_limit(host):
                running += 1
                queued -= 1
        return Work(running=running, queued=queued, failed=failed)
