"""Renaming agents in a restore: ``cleancut epoch restore N --map old/name=new/name``. No I/O.

The agent that is *old* in the epoch is *new* from the next incarnation on. It keeps its state, mailbox, timers and
outputs, and gets everything that was in flight to it. Messages in the epoch name it *new*, as target and as source, so
that answers find it. Names that agents have in their state or code do not change: a message to *old* then goes to an
agent that is not there.

The positions of its steps and messages do not change either: they are still derived from *old* (`AgentSnapshot.was`).
So work that is done again repeats no step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import Manifest
    from protocol.restore.plan import SavedAgent


def rename_problem(
    renames: Mapping[str, str], agents: Collection[str], hosted: Collection[str], on_demand: Container[str] = ()
) -> str:
    """Return why these renames are invalid, or "" if they are valid.

    Args:
        renames: Old -> new.
        agents: The agents in the epoch.
        hosted: Agents that participants declare or have today.
        on_demand: Agents that are placed by their shards.
    """
    targets: dict[str, str] = {}
    for old, new in sorted(renames.items()):
        if old == new:
            return f"{old} cannot be mapped to itself"
        if old in on_demand or new in on_demand:
            return f"{old} cannot become {new}: on-demand agents keep their names, which determine their shards"
        if old not in agents:
            return f"the epoch holds no agent {old} that could become {new}"
        if new in targets:
            return f"{targets[new]} and {old} are both mapped to {new}"
        targets[new] = old
        if new in agents and new not in renames:
            return f"{old} cannot become {new}: the epoch holds an agent of that name"
    for old, new in sorted(renames.items()):
        if old in hosted and old not in targets:
            return (
                f"{old} cannot become {new} while a participant declares {old}: "
                "it would start with fresh state; stop declaring it, or map "
                "another agent to its name"
            )
    return ""


def renamed_ids(agents: Iterable[str], renames: Mapping[str, str]) -> tuple[str, ...]:
    """The agents' new ids, sorted."""
    return tuple(sorted(renames.get(agent, agent) for agent in agents))


def renamed_epoch(
    manifest: Manifest, saved: Iterable[SavedAgent], renames: Mapping[str, str]
) -> tuple[Manifest, list[SavedAgent]]:
    """Manifest and agents of an epoch with the new names, for a plan."""
    members = tuple(
        msgspec.structs.replace(member, agents=renamed_ids(member.agents, renames)) for member in manifest.members
    )
    return (
        msgspec.structs.replace(manifest, members=members),
        [msgspec.structs.replace(agent, id=renames.get(agent.id, agent.id)) for agent in saved],
    )


def renamed_envelope(envelope: Envelope, renames: Mapping[str, str]) -> Envelope:
    """A message with the new names; the same object if it names none of these agents."""
    source = renames.get(envelope.source)
    target = renames.get(envelope.target)
    if source is None and target is None:
        return envelope
    return msgspec.structs.replace(envelope, source=source or envelope.source, target=target or envelope.target)
