"""Begins agents on demand at their first message, and lets them go with their shards."""

from __future__ import annotations

import logging
from itertools import chain
from typing import TYPE_CHECKING

from participant.agents.persistence.shard_notes import RENEWED

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import ChangeShards
    from participant.runtime.cluster.hosting.forgetting import Forgetting
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant")


class OnDemand:
    """The agents on demand of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        program: Program,
        sleepers: Sleepers,
        forgetting: Forgetting,
        turn_log: TurnLog | None,
        released: Callable[[], None],
    ) -> None:
        self._core = core
        self._program = program
        self._sleepers = sleepers
        self._forgetting = forgetting
        self._turn_log = turn_log
        self._released = released
        """Called when shards have left."""
        self._looked_for: set[tuple[str, str]] = set()
        """Pairs of kinds of one class: agents of the first have begun, and it was looked whether the second has any."""

    def begin(self, message: Envelope) -> AgentHost | None:
        """Wake or begin the target of a message. None: it is an answer or a probe, which nobody waits for."""
        core = self._core
        agent = message.target
        if (host := self._sleepers.wake(agent)) is not None or not message.begins_agent:
            return host
        host = self._program.make(agent, new=True)
        # After a rollback another message may come first, and the steps of `on_start` must keep their tokens. So the
        # first message counts only where it has to tell this agent from an earlier one.
        host.start_fresh(core.cluster_identity(), int.from_bytes(message.id) if core.roster.notes.renewed(agent) else 0)
        host.has_done(core.roster.notes.ledgers(agent))
        if self._turn_log is not None:
            self._turn_log.begun(host)
        self._forgetting.pass_outputs(host)
        core.roster.add((host,))
        if len(host.agent.__cleancut_kinds__) > 1:
            self._warn_of_twin(host)
        return host

    def _warn_of_twin(self, host: AgentHost) -> None:
        """The class of an agent that begins was renamed. Its caller may mean the agent of that name from before."""
        roster, asleep = self._core.roster, self._sleepers.asleep
        kind, _, name = host.id.partition("/")
        for other in (each for each in host.agent.__cleancut_kinds__ if each != kind):
            twin, begins = f"{other}/{name}", f"{host.id} begins empty"
            if twin in roster.by_id or twin in asleep:
                log.warning("%s, although %s has state. Agents keep their ids: call it %s", begins, twin, twin)
            elif twin not in self._core.machine.router.shards and (kind, other) not in self._looked_for:
                self._looked_for.add((kind, other))
                here = chain(roster.by_id, asleep.recent, (each.id for each in asleep.filed.samples()))
                if any(agent.startswith(f"{other}/") for agent in here):
                    log.warning("%s, and another host may have %s. Agents keep their ids: call them so", begins, twin)

    def change(self, effect: ChangeShards) -> None:
        """A topology has changed the shards here."""
        core = self._core
        if self._turn_log is not None:
            self._turn_log.shards_changed(effect)
        if effect.gone:
            hosts = [host for host in core.roster.hosts if host.id in effect.gone]
            self._sleepers.drop(effect.gone)
            for host in hosts:
                self._sleepers.remove(host.id)
            core.roster.remove(hosts)
            core.roster.notes.drop(effect.gone)
            self._released()
        core.roster.notes.add(RENEWED, effect.renewed)
