"""Queues the steps that need several limits. They get all their permits at once, or none. No I/O.

A step that held one permit while it waited for another would block unrelated work: one tenant's empty budget would
take all slots of the model. So it stands in one queue at a time. When its turn comes there and another limit is not
ready, it moves to that limit's queue. `Pool.can_join` and `Pool.keep_slot` keep it from moving back and forth forever.

Steps that only their age tells apart form a *convoy*. Only its oldest step is in a queue, so a move takes constant
time, and they start in order.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from coordinator.leader.limits.queue import PoolKey, Ticket, line_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.leader.limits.pool import Pool


class JointSteps:
    """The waiting steps with several limits. `pool` returns a pool that is about to change."""

    def __init__(self, pool: Callable[[PoolKey, int], Pool], closed_by: Callable[[str], str]) -> None:
        self._pool = pool
        self._closed_by = closed_by
        self._convoys: dict[object, OrderedDict[Ticket, None]] = {}

    def add(self, step: Ticket, now: int) -> None:
        """Queue a step, given as its first ticket."""
        convoy = self._convoys.setdefault(_convoy_of(step), OrderedDict())
        convoy[step] = None
        if len(convoy) == 1:
            self._enter(step, now)

    def remove(self, step: Ticket, now: int) -> None:
        """End the wait of a step that is granted or withdrawn. The next of its convoy takes its place."""
        key = _convoy_of(step)
        convoy = self._convoys[key]
        del convoy[step]
        if not convoy:
            del self._convoys[key]
        for index, part in enumerate(step.parts):
            pool = self._pool(part.key, now)
            pool.free_kept_slot(part)
            if part.convoy is None:
                continue
            if part.charges is None:
                pool.queue.remove(part)
            part.convoy = None
            if convoy:
                self._enter(next(iter(convoy)).parts[index], now)

    def take_turn(self, ticket: Ticket, now: int) -> bool:
        """Take the other permits of a step whose turn has come in one queue. Otherwise move it, and return False."""
        ticket.had_turn = True
        others = [(part, self._pool(part.key, now)) for part in ticket.parts if part is not ticket]
        for part, pool in others:
            if self._closed_by(part.state.limit) or not pool.can_join(part, now):
                own = self._pool(ticket.key, now)
                own.queue.remove(ticket)
                ticket.convoy = None
                if part.had_turn and pool.queue and not pool.has_slot_for(part):
                    own.keep_slot(ticket, now)
                self._enter(part, now)
                return False
        for part, pool in others:
            pool.join(part, now)
        return True

    def _enter(self, ticket: Ticket, now: int) -> None:
        ticket.convoy = self._convoys[_convoy_of(ticket.parts[0])]
        pool = self._pool(ticket.key, now)
        pool.free_kept_slot(ticket)
        pool.queue.add(ticket)


def _convoy_of(step: Ticket) -> object:
    return step.key, step.state.also, line_of(step.session, step.state)
