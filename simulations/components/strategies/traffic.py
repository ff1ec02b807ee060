"""The traffic model for comparing checkpointing strategies. Times are in seconds, and rates are per second.

A *job* is an external input that travels between participants, with one turn at each. The channels' rates determine
where it goes next, and whether it ends.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from simulations.components.strategies.machines.base import (
    Topology,
)

WORKLOADS: Final = ("bank", "ring", "pipeline", "hot-spot", "conversation")
PARTICIPANTS_MAX: Final = 128
"""At this size, an epoch in a full mesh has 16,000 markers."""
TURN_SECONDS: Final = 0.02
MESSAGE_BYTES: Final = 200
STATE_BYTES: Final = 500_000


class Member(NamedTuple):
    """One participant."""

    name: str
    rate: float
    """Turns per second. At least the rate of its incoming messages, and of its outgoing ones."""
    turn_seconds: float = TURN_SECONDS
    state_bytes: int = STATE_BYTES
    change_bytes: int = STATE_BYTES // 100
    """How much of the state one turn changes."""


class Flow(NamedTuple):
    """One channel. With a rate of 0 it carries only markers."""

    source: int
    target: int
    rate: float


class Traffic(NamedTuple):
    """The work of a cluster."""

    name: str
    members: tuple[Member, ...]
    flows: tuple[Flow, ...]
    message_bytes: int = MESSAGE_BYTES

    @property
    def rate(self) -> float:
        """Turns per second in the entire cluster."""
        return sum(member.rate for member in self.members)

    def topology(self) -> Topology:
        """Return each participant's incoming and outgoing channels."""
        sources: list[list[int]] = [[] for _ in self.members]
        targets: list[list[int]] = [[] for _ in self.members]
        for source, target, _ in self.flows:
            sources[target].append(source)
            targets[source].append(target)
        return Topology(tuple(map(tuple, sources)), tuple(map(tuple, targets)))

    def changed(self, *, state: int | None = None, change: int | None = None, turn: float | None = None) -> Traffic:
        """The same pattern with other sizes or times. With `state` alone, a turn changes the same share of it."""
        members = []
        for member in self.members:
            size = member.state_bytes if state is None else state
            changes = member.change_bytes * size // max(1, member.state_bytes) if change is None else change
            members.append(Member(member.name, member.rate, turn or member.turn_seconds, size, min(size, changes)))
        return self._replace(members=tuple(members))


def workload(name: str, count: int) -> Traffic:
    """One of `WORKLOADS` for at least two participants. They have about one turn a second."""
    everybody = range(count)
    members = [Member(f"p{who}", 1) for who in everybody]
    size = MESSAGE_BYTES
    match name:
        case "bank":
            flows = [Flow(a, b, 0.5 / (count - 1)) for a in everybody for b in everybody if a != b]
        case "ring":
            flows = [Flow(who, (who + 1) % count, 0.9) for who in everybody]
        case "pipeline":
            flows = [Flow(who - 1, who, 1) for who in everybody[1:]]
        case "hot-spot":
            flows = [Flow(who, 0, 1) for who in everybody[1:]]
            members[0] = Member("p0", count - 1, 0.85 / (count - 1))
        case "conversation":
            groups = [[who, who + 1] for who in range(0, count - 1, 2)]
            groups[-1] += [count - 1] * (count % 2)
            flows = [Flow(group[at - 1], who, 0.18) for group in groups for at, who in enumerate(group)]
            members = [Member(member.name, 0.2, 2) for member in members]
            size = 2000
        case _:
            raise ValueError(f"there is no workload {name!r}")
    return Traffic(name, tuple(members), tuple(flows), size)
