"""Creates on-demand agents at their first message, and removes them when their shard moves to another host."""

from __future__ import annotations

import logging
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from participant.agents.agent import Agent
from participant.agents.hosting.host import START_TYPE, AgentHost
from participant.agents.persistence.shard_notes import RENEWED
from participant.runtime.base.part import Part
from protocol.errors import RecoveryError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.machine.events import ChangeShards
    from participant.runtime.cluster.hosting.forgetting import Forgetting
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant")


def _is_used(host: AgentHost) -> bool:
    """Whether an agent may have done anything. A named one exists from the start, which is its first turn."""
    if host.on_demand or type(host.agent).on_start is not Agent.on_start:
        return True
    return host.turns + len(host.unhandled()) + len(host.dead_letters) > 1


class OnDemand(Part):
    """The on-demand agents of one participant."""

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
        self._searched_aliases: set[tuple[str, str]] = set()
        """The (kind, alias) pairs of a renamed class that were already searched for existing agents."""

    def begin(self, message: Envelope) -> AgentHost | None:
        """Wake or create a message's target. Returns None for an answer or probe to an agent that does not exist."""
        core = self._core
        agent = message.target
        if (host := self._sleepers.wake(agent)) is not None or not message.begins_agent:
            return host
        host = self._program.make(agent, new=True)
        # After a rollback another message may arrive first, yet the steps of `on_start` must keep their ids. So the
        # message id is used only if needed to distinguish this agent from a deleted predecessor.
        host.start_fresh(core.cluster_identity(), int.from_bytes(message.id) if core.roster.notes.renewed(agent) else 0)
        host.add_unreachable_ledgers(core.roster.notes.ledgers(agent))
        if self._turn_log is not None:
            self._turn_log.begun(host)
        self._forgetting.pass_outputs(host)
        core.roster.add((host,))
        if len(host.agent.__cleancut_kinds__) > 1:
            self._warn_of_renamed_kind(host)
        return host

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.on_demand and len(host.agent.__cleancut_kinds__) > 1:
                host.handlers.guard_start(partial(self._refuse_twin, host))

    def _refuse_twin(self, host: AgentHost) -> None:
        """Raise if this participant has an agent of the same name under another name of its kind."""
        name = host.id.partition("/")[2]
        for kind in host.agent.__cleancut_kinds__:
            twin = f"{kind}/{name}"
            if twin != host.id and self._has_started(twin):
                raise RecoveryError(
                    f"{host.id} would start with empty state, although {twin} has state. Agents keep their ids when "
                    f"their kind is renamed: send its messages to {twin}, then run `cleancut agent forget {host.id}`"
                )

    def _has_started(self, agent: str) -> bool:
        host = self._core.roster.by_id.get(agent)
        if host is None:
            return agent in self._sleepers.asleep
        is_starting = bool(host.mailbox) and host.mailbox[0][0].type == START_TYPE
        return not (is_starting or host.forgotten)

    def used_kinds(self) -> tuple[str, ...]:
        """Return the kinds of the agents here, except named ones that have done nothing in this process."""
        asleep = self._sleepers.asleep
        awake = (host.id for host in self._core.roster.hosts if _is_used(host))
        agents = chain(awake, asleep.recent, (record.id for record in asleep.filed.samples()))
        return tuple(sorted({agent.partition("/")[0] for agent in agents}))

    def _warn_of_renamed_kind(self, host: AgentHost) -> None:
        """Warn if the new agent's class was renamed, and the caller may mean an existing agent of the other kind."""
        roster = self._core.roster
        asleep = self._sleepers.asleep
        kind, _, name = host.id.partition("/")
        for other in (alias for alias in host.agent.__cleancut_kinds__ if alias != kind):
            twin = f"{other}/{name}"
            begins = f"{host.id} starts with empty state"
            if twin in roster.by_id or twin in asleep:
                log.warning(
                    "%s, although %s has state. Agents keep their ids when their kind is renamed: call it %s",
                    begins,
                    twin,
                    twin,
                )
            elif twin not in self._core.machine.router.shards and (kind, other) not in self._searched_aliases:
                self._searched_aliases.add((kind, other))
                here = chain(roster.by_id, asleep.recent, (record.id for record in asleep.filed.samples()))
                if any(agent.startswith(f"{other}/") for agent in here):
                    log.warning("%s, and another host may have %s. Agents keep their ids: use those", begins, twin)

    def change(self, effect: ChangeShards) -> None:
        """Apply a change of this participant's shards."""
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
