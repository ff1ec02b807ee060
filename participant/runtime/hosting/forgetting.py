"""Ends agents on demand for good, at their own wish or an operator's."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from participant.agents.calls.answers import FORGOTTEN
from participant.agents.failures.policies import DeadLettered
from participant.agents.forgetting import forgotten_host, left_to_next, pass_journals
from participant.agents.shard_notes import RENEWED
from participant.runtime.base.part import Part
from protocol.shards import Shards

if TYPE_CHECKING:
    from participant.agents.host import AgentHost
    from participant.machine.events import Delivery
    from participant.runtime.driver import Driver

log = logging.getLogger("cleancut.participant")


class Forgetting(Part):
    """See the module."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.holders: dict[str, AgentHost] = {}
        """Hosts that keep the outputs of forgotten agents."""

    def after_turn(self, host: AgentHost) -> None:
        """A turn with `ctx.forget` has just committed, and its messages have left."""
        scheduler, waiting = self._driver.scheduler, left_to_next(host)
        if host.letters:
            log.warning("agent %s is forgotten with %d dead letters", host.id, len(host.letters))
        self._driver.replies.forgotten(host, ())
        self._end(host.id, host, dropped=None)
        scheduler.deliver(waiting)
        if (new := scheduler.host_of(host.id)) is not None:
            pass_journals(host, new)

    def at_once(self, agent: str) -> bool:
        """Forget an agent with all its messages, whatever it is doing. Returns False if there is none."""
        driver = self._driver
        host = driver.scheduler.host_of(agent)
        if host is None and agent not in driver.sleepers.asleep:
            return False
        dropped = [] if host is None else list(host.unhandled())
        if host is not None:
            calls = [each for each in dropped if each[0].is_call]
            for message, data in calls:
                letter = DeadLettered(agent=host.id, message=message, data=data, reason=FORGOTTEN, attempts=0, at=0)
                driver.scheduler.calls.given_up(host, letter)
            driver.replies.forgotten(host, [message.id for message, _ in calls], awaited_only=True)
        self._end(agent, host, dropped=dropped)
        return True

    def _end(self, agent: str, host: AgentHost | None, *, dropped: list[Delivery] | None) -> None:
        driver = self._driver
        if driver.observer is not None:
            driver.observer.forgotten(agent)
        if driver.turn_log is not None:
            driver.turn_log.forgotten(agent, dropped)
        if not driver.on_demand.notes.renewed(agent):
            driver.on_demand.notes.add(RENEWED, Shards.around((agent,)))
        driver.sleepers.remove(agent)
        if host is None:
            return
        driver.scheduler.drop(host)
        driver.on_demand.detach((host,))
        if host.outputs:
            holder = self.holders[agent] = forgotten_host(agent, host.registry, host.state.clock)
            holder.outputs = host.outputs
            driver.on_demand.attach(holder)

    def pass_outputs(self, host: AgentHost) -> None:
        """An agent begins. It holds the outputs that an earlier one of its name has left."""
        if (holder := self.holders.get(host.id)) is not None:
            host.outputs = holder.outputs
            self._driver.on_demand.detach((holder,))

    def cut(self, epoch: int) -> None:
        """See `Part`."""
        del epoch
        self._driver.on_demand.detach([holder for holder in self.holders.values() if not holder.outputs])

    def halt(self) -> None:
        """See `Part`."""
        self.holders = {}
