"""Adoptions: planned moves of agents to another host, which take effect with the next rollback.

The leader records them beforehand. The ledger entry that starts the rollback also applies them, so an agent always has
exactly one host.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.results import Result, no, yes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.commands import AdoptCommand
    from coordinator.ledger.records import LedgerState, ParticipantRecord


class Adoptions:
    """Which participant takes which agent with the next rollback."""

    def __init__(self, state: LedgerState, hosts: dict[str, str]) -> None:
        """Wrap the ledger state.

        Args:
            state: The ledger state, modified in place.
            hosts: Agent -> its live host. This index is shared with `Participants`, and updated here too.
        """
        self._state = state
        self._hosts = hosts

    def plan(self, record: ParticipantRecord, command: AdoptCommand) -> Result:
        """Record that a live participant takes these agents with the next rollback, or no longer does."""
        for agent in command.agents:
            host = self._hosts.get(agent)
            if host is not None and host != record.id and not command.move:
                return no("agent-taken", f"{agent} is hosted by {host}", agent=agent, host=host)
        for agent in command.agents:
            if command.cancel:
                self._state.adoptions.pop(agent, None)
            else:
                self._state.adoptions[agent] = record.id
        self._state.membership += 1
        return yes(participant=record.id, agents=len(command.agents))

    def drop(self, participant: str, agents: tuple[str, ...]) -> None:
        """Cancel the adoptions by `participant`, and those of `agents`. The leader plans them again."""
        cancelled = [agent for agent, name in self._state.adoptions.items() if name == participant or agent in agents]
        for agent in sorted(cancelled):
            del self._state.adoptions[agent]

    def apply(self, renames: Iterable[tuple[str, str]]) -> None:
        """Move the agents to their new hosts.

        This is part of the rollback's entry, so no state is lost. An agent that the rollback renames does not move,
        because under its old name it would start from scratch.
        """
        names = dict(renames)
        old_names = names.keys() - {*names.values()}
        participants = self._state.participants
        declared_by: dict[str, list[ParticipantRecord]] = {agent: [] for agent in self._state.adoptions}
        for participant in participants.values():
            for agent in participant.declared:
                if agent in declared_by:
                    declared_by[agent].append(participant)
        members = self._state.topology.members
        seeds = {agent: member.fresh for member in members for agent in member.agents if agent in declared_by}
        seeds.update(pair for member in members for pair in member.fresh_of if pair[0] in declared_by)
        outgoing: dict[str, set[str]] = {}
        agents_by_seed: dict[str, dict[int, list[str]]] = {}
        incoming: dict[str, set[str]] = {}
        for agent, name in sorted(self._state.adoptions.items()):
            if agent in old_names:
                continue
            record = participants[name]
            host = self._hosts.get(agent)
            former_hosts = declared_by[agent]
            if host is not None and host != name:
                outgoing.setdefault(host, set()).add(agent)
                former_hosts = [*former_hosts, participants[host]]
            # If no epoch holds the agent, it starts from scratch here. It keeps its id seed (`Member.fresh`), so that
            # its first messages get the same ids as on the old host, and not those of an earlier agent of this name.
            seed = seeds.get(agent)
            if seed is None:
                seed = max((former.id_seed_of(agent) for former in former_hosts), default=record.id_seed_of(agent))
            agents_by_seed.setdefault(name, {}).setdefault(seed, []).append(agent)
            incoming.setdefault(name, set()).add(agent)
            self._hosts[agent] = name
        # Update each host once: it may have twenty thousand agents, which all move when it is gone.
        for host, agents in outgoing.items():
            old_host = participants[host]
            old_host.agents = tuple(agent for agent in old_host.agents if agent not in agents)
            old_host.adopted = tuple(agent for agent in old_host.adopted if agent not in agents)
        for name, agents in incoming.items():
            record = participants[name]
            record.adopted = tuple(sorted(agents.union(record.adopted)))
            record.agents = tuple(sorted(agents.union(record.agents)))
            for seed, named in agents_by_seed[name].items():
                record.set_id_seed(named, seed)
        self._state.adoptions = {}
