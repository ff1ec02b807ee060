"""Tracks where agents ran after an epoch. Those hosts' effect ledgers may have steps that the epoch lacks. No I/O.

An epoch records each agent's host at the cut. If an agent moves later and a rollback undoes the move, only the
coordinators know where it ran. For agents that have moved, they keep *stays*: each host, with the newest incarnation in
which the agent ran there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

Stays: TypeAlias = "dict[str, dict[str, int]]"
"""Agent -> host -> incarnation."""


def record_stays(
    stays: Stays,
    before: Mapping[str, str],
    after: Mapping[str, str],
    renames: Iterable[tuple[str, str]],
    incarnation: int,
) -> None:
    """Remember where agents ran in an incarnation that a rollback ends.

    Args:
        stays: Changed in place.
        before: Agent -> host in that incarnation.
        after: The same in the next one.
        renames: (name in the epoch, name from now on). The agent may have had either name in the incarnation that ends,
            so each name counts for both.
        incarnation: The one that ends.
    """
    names = dict(renames)
    for agent, host in before.items():
        for name in dict.fromkeys((agent, names.get(agent, agent))):
            if name in stays or after.get(name, host) != host:
                stays.setdefault(name, {})[host] = incarnation
    for old, new in names.items():
        merged: dict[str, int] = {}
        for hosts in (stays.get(old, {}), stays.get(new, {})):
            for host, last in hosts.items():
                merged[host] = max(last, merged.get(host, 0))
        if merged:
            stays[old] = dict(merged)
            stays[new] = merged


def follow_renames(
    stays: Stays, before: Mapping[str, str], after: Mapping[str, str], names: Mapping[str, str], incarnation: int
) -> None:
    """Let the stays of renamed agents follow them, also from an incarnation that has never begun.

    Args:
        stays: Changed in place.
        before: Agent -> host in the incarnation that ends.
        after: The same in the next one.
        names: Name in the incarnation that ends -> name in the next one.
        incarnation: The one that ends.
    """
    # An agent without stays has never moved, so it has run only where it is.
    hosts = {old: dict(stays.get(old) or {before[old]: incarnation}) for old in names}
    for old, new in names.items():
        if old in stays or after.get(new, before[old]) != before[old]:
            known = stays.setdefault(new, {})
            for host, last in hosts[old].items():
                known[host] = max(last, known.get(host, 0))


def elsewhere(stays: Stays, agents: Iterable[str], host: str, since: int) -> dict[str, tuple[str, ...]]:
    """Other hosts on which these agents ran after the epoch's incarnation: host -> agents.

    Args:
        stays: Of all agents.
        agents: Those that come to this host.
        host: This host; it is not among the answers.
        since: Incarnation of the epoch; 0 for the start.
    """
    by_host: dict[str, list[str]] = {}
    for agent in agents:
        for name, last in stays.get(agent, {}).items():
            if last > since and name != host:
                by_host.setdefault(name, []).append(agent)
    return {name: tuple(sorted(by_host[name])) for name in sorted(by_host)}
