"""Generates the fault schedules of chaos runs from a seed.

A *twin* is a second process started under a frozen participant's name. A *deaf* host receives no packets. A host that
*vanishes* is lost permanently with its disk, without closing its connections. ``both`` means participant and leader.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, get_args

from simulations.world.prng import sample, shuffled, stream

if TYPE_CHECKING:
    from collections.abc import Iterator

Kind = Literal[
    "kill-participant",
    "kill-participants",
    "kill-leader",
    "kill-follower",
    "kill-both",
    "freeze-participant",
    "freeze-leader",
    "freeze-both",
    "twin",
]
WEIGHTS: Final[dict[Kind, int]] = {
    "kill-participant": 6,
    "kill-participants": 2,
    "kill-leader": 3,
    "kill-follower": 1,
    "kill-both": 3,
    "freeze-participant": 4,
    "freeze-leader": 3,
    "freeze-both": 1,
    "twin": 3,
}
PAUSE_MS: Final = (1_000, 4_000)
"""Time between two failures. Most recoveries are still running when the next failure comes."""
FREEZE_MS: Final = (200, 6_000)
"""Times for which a process is frozen: shorter and longer than a participant's lease and than an election."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One failure."""

    pause: float
    """Seconds since the last failure."""
    kind: Kind
    participants: tuple[int, ...]
    """Participants that the failure hits, as positions in the list of participants."""
    seconds: float
    """How long the process stays frozen."""
    in_charge: bool
    """Wait for a charge at the bank before a participant is killed."""
    rested: bool
    """Wait until the cluster has recovered from what came before."""


def faults(seed: int, participants: int) -> Iterator[Fault]:
    """Yield an endless sequence of failures.

    Args:
        seed: Seed of the run.
        participants: Number of participants.
    """
    random = stream(seed, "chaos")
    weighted_kinds = [kind for kind, weight in WEIGHTS.items() for _ in range(weight)]
    while True:
        kind = weighted_kinds[random.below(len(weighted_kinds))]
        count = random.between(2, participants) if kind == "kill-participants" else 1
        yield Fault(
            pause=random.between(*PAUSE_MS) / 1000,
            kind=kind,
            participants=tuple(sample(random, range(participants), count)),
            seconds=random.between(*FREEZE_MS) / 1000,
            in_charge=random.below(2) == 0,
            rested=random.below(5) < 2,
        )


NetworkKind = Literal["cut-off", "peers-cut", "deaf-follower", "deaf-leader", "packet-loss"]
NETWORK_MS: Final = (3_000, 8_000)
"""Times for which a follower is deaf, or packets are lost. The other failures last until the cluster has reacted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkFault:
    """One failure of the network between hosts."""

    kind: NetworkKind
    participants: tuple[int, ...]
    """Two positions in the list of participants."""
    seconds: float


def network_rounds(seed: int, participants: int) -> Iterator[list[NetworkFault]]:
    """Yield endless rounds. Each contains every kind once, so that a short run misses none."""
    random = stream(seed, "network")
    while True:
        yield [
            NetworkFault(
                kind=kind,
                participants=tuple(sample(random, range(participants), 2)),
                seconds=random.between(*NETWORK_MS) / 1000,
            )
            for kind in shuffled(random, get_args(NetworkKind))
        ]


FleetKind = Literal["vanish", "vanish-twice", "vanish-and-leader", "vanish-and-database", "cut-off", "database"]
OneUrlKind = Literal[
    "vanish",
    "vanish-leader",
    "vanish-twice",
    "vanish-all",
    "kill",
    "kill-leader",
    "pause",
    "pause-leader",
    "cut-off",
    "cut-off-leader",
    "failover",
    "vanish-and-failover",
]
SECOND_FAULT_MS: Final = (200, 6_000)
"""Range for a second failure's delay and for database outages: it spans before, during and after a takeover."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetFault:
    """One failure of a fleet."""

    pause: float
    """Seconds to wait after the fleet has recovered from the previous failure."""
    kind: str
    participants: tuple[int, ...]
    """Two positions in the list of workers."""
    seconds: float


def fleet_faults(seed: int, participants: int, kinds: tuple[str, ...] = get_args(FleetKind)) -> Iterator[FleetFault]:
    """Yield endless failures, in rounds that contain every kind once."""
    random = stream(seed, "fleet")
    while True:
        for kind in shuffled(random, kinds):
            yield FleetFault(
                pause=random.between(*PAUSE_MS) / 1000,
                kind=kind,
                participants=tuple(sample(random, range(participants), 2)),
                seconds=random.between(*SECOND_FAULT_MS) / 1000,
            )
