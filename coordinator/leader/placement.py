"""Decides which participant hosts each agent after a rollback. No I/O.

A participant *declares* agents by name in its program, and may *adopt* others' agents of the kinds that it takes.

* An agent stays with the live participant that hosts it.
* An adopted agent stays with its new host, even across that host's crash, until the host shuts down gracefully.
* An agent waits for its lost host. After a timeout, or on an operator's request, it moves to a participant that
  declares it, or else to the least loaded one that takes its kind. So a cluster can recover on different hosts.
* An agent without any host blocks the rollback and is reported. It is never dropped silently.

An agent that is not in the epoch never blocks a rollback: it starts from scratch when its host returns. If that host
had only adopted it, another participant takes it immediately, because the host's program would not create it.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from coordinator.ledger.records import JOINING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from coordinator.ledger import ParticipantRecord

SHOWN_MAX = 5


class Placement(NamedTuple):
    """What has to be done until every agent has a host."""

    adoptions: dict[str, tuple[str, ...]]
    """Participant -> agents that it has to take; both sorted."""
    missing: dict[str, tuple[str, ...]]
    """Participant -> agents that it had, that nobody hosts now, and that nobody takes yet."""

    @property
    def complete(self) -> bool:
        """Every agent has a host."""
        return not self.adoptions and not self.missing


def place(
    agents: Mapping[str, str],
    participants: Iterable[ParticipantRecord],
    given_up: Mapping[str, bool],
    *,
    adopted: Mapping[str, str] = MappingProxyType({}),
    last: Mapping[str, str] = MappingProxyType({}),
    new: Iterable[str] = (),
    anybody: bool = False,
) -> Placement:
    """Place the agents of an epoch.

    Args:
        agents: Agent -> participant that had it at the epoch.
        participants: All participant records in the ledger.
        given_up: Participant -> True if the wait for it has ended.
        adopted: Agent -> participant that takes it with the next rollback, whoever hosts it now.
        last: Agent -> its host in the current topology. While that host is awaited, a participant that declares the
            agent does not take it back.
        new: Agents of `last` that the epoch does not hold.
        anybody: Wait for no participant: any that can take an agent takes it now.

    Returns:
        The placement, which does not depend on the iteration order of the arguments.
    """
    known = {record.id: record for record in sorted(participants, key=lambda record: record.id)}
    live = {name: record for name, record in known.items() if record.live}
    hosted = {*adopted, *(agent for record in live.values() for agent in record.agents)}
    declared = {agent: record.id for record in reversed(live.values()) for agent in record.declared}
    load = {record.id: len(record.agents) for record in live.values()}
    adoptions: dict[str, list[str]] = {}
    missing: dict[str, list[str]] = {}

    def any_host(agent: str) -> str | None:
        kind = agent.partition("/")[0]
        candidates = [record.id for record in live.values() if kind in record.kinds and not record.stands_in]
        return declared.get(agent) or min(
            candidates, key=lambda name: (bool(live[name].cordoned), load[name], name), default=None
        )

    def take(agent: str, target: str) -> None:
        load[target] += 1
        adoptions.setdefault(target, []).append(agent)

    for agent in sorted(agents.keys() - hosted):
        last_host = last.get(agent, agents[agent])
        target = declared.get(agent)
        # A host that is back without the agent has let it go to the newcomer that declares it.
        if agent in last and not (last_host in live and target is not None and live[target].state == JOINING):
            target = None
        if target is None and (anybody or given_up.get(last_host, False)):
            target = any_host(agent)
        if target is None:
            missing.setdefault(last_host, []).append(agent)
        else:
            take(agent, target)
    for agent in sorted({*new} - hosted):
        target = declared.get(agent)
        record = known.get(last[agent])
        # A last host that declares the agent creates it on its return. A live host lacks it on purpose.
        if target is None and (record is None or not (record.live or agent in record.declared)):
            target = any_host(agent)
        if target is not None:
            take(agent, target)
    return Placement(
        {name: tuple(sorted(adoptions[name])) for name in sorted(adoptions)},
        {name: tuple(missing[name]) for name in sorted(missing)},
    )


def could_take_over(hosts: Collection[ParticipantRecord], agents: Iterable[str], shard_kinds: Iterable[str]) -> bool:
    """Whether these participants alone could run the named agents and the kinds of on-demand agents."""
    takers = [record for record in hosts if not record.stands_in]
    if all(record.agentless and not record.kinds for record in takers):
        return False
    hosted_kinds = {kind for record in hosts for kind in record.hosts}
    if not hosted_kinds.issuperset(shard_kinds):
        return False
    named = {agent for record in hosts for agent in (*record.agents, *record.declared)}
    taken_kinds = {kind for record in takers for kind in record.kinds}
    return all(agent in named or agent.partition("/")[0] in taken_kinds for agent in agents)


def newest_versions(participants: Iterable[ParticipantRecord]) -> dict[str, int]:
    """Return the highest state version above 1 of each agent kind, among the participants that are staying."""
    newest: dict[str, int] = {}
    for record in participants:
        if record.live and not record.hands_over and not record.stands_in:
            for kind, version in record.agent_versions.items():
                if version > newest.get(kind, 1):
                    newest[kind] = version
    return newest


def describe_missing(missing: Mapping[str, tuple[str, ...]]) -> str:
    """Describe the agents without a host, grouped by their previous host."""
    parts = []
    for name in sorted(missing)[:SHOWN_MAX]:
        agents = missing[name]
        shown = ", ".join(agents[:SHOWN_MAX])
        more = f" and {len(agents) - SHOWN_MAX} more" if len(agents) > SHOWN_MAX else ""
        parts.append(f"{shown}{more} (on {name} before)")
    more = f"; and agents of {len(missing) - SHOWN_MAX} others" if len(missing) > SHOWN_MAX else ""
    return "; ".join(parts) + more


def standby_hint(missing: Mapping[str, tuple[str, ...]], live: Iterable[ParticipantRecord]) -> str:
    """Return a hint if a live participant declares an agent that is waiting for its lost host, else ""."""
    agents = {agent for names in missing.values() for agent in names}
    for record in live:
        if declared := agents.intersection(record.declared):
            how = "after takeover_after, or at once with `cleancut epoch restore latest`"
            return f"; {record.id} declares {min(declared)}, and gets it {how}"
    return ""


def rename_hint(missing: Mapping[str, tuple[str, ...]], live: Iterable[ParticipantRecord]) -> str:
    """Return a hint if a participant came back without one of its kinds, which suggests a rename, else ""."""
    present = {record.id: record for record in live}
    known = {
        name.partition("/")[0]
        for record in present.values()
        for name in (*record.kinds, *record.hosts, *record.declared)
    }
    for name in sorted(missing.keys() & present.keys()):
        for agent in missing[name]:
            if (kind := agent.partition("/")[0]) not in known:
                return (
                    f"; {name} is back without the kind {kind}. If you have renamed it, give its class "
                    f"renamed_from=({kind!r},), and keep the ids of its agents ({agent})"
                )
    return ""
