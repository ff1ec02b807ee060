"""Bounds the number of steps that one participant runs at once (``max_steps``).

A step takes a *slot* before it is claimed in the effect ledger, so a crash leaves no waiting step in doubt. It gives
the slot up between two attempts, and as soon as its function starts a nested step, call, question or sleep. So nothing
that holds a slot waits for another one.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Final

from participant.agents.admission.fair_queue import FairQueue, Flow, Group
from participant.agents.admission.flows import may_take_slot
from protocol.control.alerts import MAX_STEPS, Alert

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.steps.rules import StepCall

_ALERT_AFTER_NS: Final = 60_000_000_000
"""A burst that fills the slots for less than this is no problem."""


class StepSlots:
    """The slots of one participant. Steps are identified by the `id` of their `StepCall`."""

    def __init__(self, max_steps: int, now: Callable[[], int]) -> None:
        self._now = now
        self._full_since: int | None = None
        """Since when steps have been waiting without a break."""
        self._max_steps = max_steps
        self.uncontended_below = max_steps / 2
        """While fewer slots are held, no step waits for one."""
        self.held: dict[int, Group | None] = {}
        """Each step's group, or None if it took its slot while there were plenty."""
        self._by_group: Counter[Group] = Counter()
        self.queue: FairQueue[tuple[StepCall, asyncio.Future[None]]] = FairQueue()

    def take_if_uncontended(self, call: StepCall) -> bool:
        """Take a slot if at least half are free. This fast path does not work out the step's flow."""
        if len(self.held) >= self.uncontended_below:
            return False
        self.held[id(call)] = None
        return True

    def request(self, call: StepCall, flow: Flow, *, urgent: bool) -> asyncio.Future[None]:
        """Return a future that resolves when the step has a slot. Resolving or cancelling it leaves the queue.

        An `urgent` step goes first in its flow, because a claimed step depends on it.
        """
        granted = asyncio.get_running_loop().create_future()
        self.queue.push(flow, (call, granted), first=urgent)
        self._grant()
        if not self.queue.flows:
            self._full_since = None
        elif self._full_since is None:
            self._full_since = self._now()
        return granted

    def alerts(self) -> list[Alert]:
        """Report that steps have been waiting for slots for long."""
        if self._full_since is None or self._now() - self._full_since < _ALERT_AFTER_NS:
            return []
        kinds = {
            flow.group.kind for flow, steps in self.queue.flows.items() if not all(wait.done() for _, wait in steps)
        }
        detail = f"{len(self.held)} steps run with max_steps={self._max_steps}; waiting: {', '.join(sorted(kinds))}"
        return [Alert(kind=MAX_STEPS, detail=detail)] if kinds else []

    def holds(self, call: StepCall) -> bool:
        """Whether a step has a slot."""
        return id(call) in self.held

    def release(self, call: StepCall) -> None:
        """Free a step's slot, if it has one."""
        group = self.held.pop(id(call), None)
        if group is not None:
            self._by_group[group] -= 1
        if self.queue.flows:
            self._grant()
        else:
            self._full_since = None

    def _grant(self) -> None:
        while (flow := self.queue.next_flow(self._has_capacity)) is not None:
            call, granted = self.queue.pop(flow)
            if not granted.done() and not granted.get_loop().is_closed():
                self.held[id(call)] = flow.group
                self._by_group[flow.group] += 1
                granted.set_result(None)

    def _has_capacity(self, group: Group) -> bool:
        return may_take_slot(self._by_group[group], self._max_steps - len(self.held))
