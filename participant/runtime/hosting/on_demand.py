"""Begins agents on demand at their first message, and lets them go with their shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.shard_notes import RENEWED

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.host import AgentHost
    from participant.machine.events import ChangeShards
    from participant.runtime.core import Core
    from participant.runtime.hosting.forgetting import Forgetting
    from participant.runtime.hosting.sleepers import Sleepers
    from participant.runtime.program import Program
    from participant.runtime.turn_log.log import TurnLog
    from protocol.envelope import Envelope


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
        return host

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
