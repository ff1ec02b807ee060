"""Hosts on which agents ran after an epoch. The effect ledgers of these hosts may have steps that the epoch knows nothing of. Pure.

An epoch says who hosted an agent at its cut. An agent may have moved later, and a rollback may go back behind that move. Then only the
coordinators know where it was. They remember the hosts of agents that have moved, and the newest incarnation in which an agent ran on
each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

Stays: TypeAlias = "dict[str, dict[str, int]]"
"""Agent -> host -> incarnation."""


def note_stays(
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
        renames: (name in the epoch, name from now on). The agent may have had either name in the incarnation that ends, so each
            name counts for both.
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
            stays[old], stays[new] = dict(merged), merged


def elsewhere(stays: Stays, agents: Iterable[str], host: str, since: int) -> dict[str, tuple[str, ...]]:
    """Other hosts on which these agents ran after the epoch's incarnation: host -> agents.

    Args:
        stays: Of all agents.
        agents: Those that come to this host.
        host: This host; it is not among the answers.
        since: Incarnation of the epoch; 0 for the start.
    """
    found: dict[str, list[str]] = {}
    for agent in agents:
        for name, last in stays.get(agent, {}).items():
            if last > since and name != host:
                found.setdefault(name, []).append(agent)
    return {name: tuple(sorted(found[name])) for name in sorted(found)}
