"""Plans which shards to move so that the hosts have about the same load (`protocol.control.load`). No I/O.

A plan consists of *swaps*: the busiest host trades a busy shard for a quiet shard of that kind at a less busy host.
Each host thus keeps its number of shards, and `protocol.shards.EvenShares` has no reason to move them back.

Measurements are noisy, and the most extreme ones are the most exaggerated. A plan that picked those would move less
load than it predicts, so it takes the median of the suitable shards on both sides.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.control.load import Shard

_GOAL: Final = 1.1
"""Planning stops when the busiest host has this multiple of the mean load."""
_GAIN_MIN: Final = 0.05
"""A plan that takes a smaller share off the highest load is not worth pausing agents for."""
_SWAPS_MAX: Final = 512
"""Bounds the time for which planning occupies the leader."""
_GROUPS_MAX: Final = 64
"""Pairs of host and kind in one plan. Each takes up to 370 bytes of the ledger entry."""


class HostLoad(NamedTuple):
    """One host's load, and that of each shard that it can give away."""

    total: float
    shards: Mapping[Shard, float]


class Move(NamedTuple):
    """One half of a swap."""

    shard: Shard
    source: str
    target: str


def loads_after(hosts: Mapping[str, HostLoad], moves: Iterable[Move]) -> dict[str, float]:
    """Predict each host's load."""
    loads = {name: host.total for name, host in hosts.items()}
    for move in moves:
        load = hosts[move.source].shards.get(move.shard, 0.0)
        loads[move.source] -= load
        loads[move.target] += load
    return loads


def gain(hosts: Mapping[str, HostLoad], moves: Iterable[Move]) -> float:
    """Return the share by which the moves would lower the highest load."""
    highest = max((host.total for host in hosts.values()), default=0.0)
    if not highest:
        return 0.0
    return 1 - max(loads_after(hosts, moves).values()) / highest


def plan_moves(hosts: Mapping[str, HostLoad]) -> list[Move]:
    """Return moves that lower the highest load, or none. No shard moves twice."""
    if len(hosts) < 2:
        return []
    planner = _Planner(hosts)
    for _ in range(_SWAPS_MAX):
        if not planner.relieve_busiest():
            break
    if gain(hosts, planner.moves) < _GAIN_MIN:
        return []
    return planner.moves


class _Planner:
    def __init__(self, hosts: Mapping[str, HostLoad]) -> None:
        self.moves: list[Move] = []
        self._loads = {name: hosts[name].total for name in sorted(hosts)}
        self._goal = _GOAL * sum(self._loads.values()) / len(hosts)
        self._groups: set[tuple[str, str]] = set()
        self._unmoved: dict[str, dict[str, list[tuple[float, int]]]] = {name: {} for name in hosts}
        """Host -> kind -> (load, number) of its shards, ascending."""
        for name, host in hosts.items():
            for load, (kind, number) in sorted((load, shard) for shard, load in host.shards.items()):
                self._unmoved[name].setdefault(kind, []).append((load, number))

    def relieve_busiest(self) -> bool:
        """Add one swap. Return False if none is needed or possible."""
        *others, busiest = sorted(self._loads, key=self._loads.__getitem__)
        if self._loads[busiest] <= self._goal:
            return False
        for other in others:
            if (swap := self._best_swap(busiest, other)) is not None:
                kind, given, taken = swap
                self._move(kind, given, busiest, other)
                self._move(kind, taken, other, busiest)
                return True
        return False

    def _best_swap(self, source: str, target: str) -> tuple[str, int, int] | None:
        """Return the kind and the indexes of two shards whose swap brings the hosts' loads closer together."""
        gap = self._loads[source] - self._loads[target]
        best = None
        best_relief = gap / 10_000  # not 0, or rounding would let two hosts merely trade their loads
        for kind, shards in self._unmoved[source].items():
            theirs = self._unmoved[target].get(kind)
            if not theirs or len(self._groups | {(source, kind), (target, kind)}) > _GROUPS_MAX:
                continue
            too_busy = bisect_left(shards, (theirs[0][0] + gap / 2, 0))
            candidates = [too_busy] if too_busy < len(shards) else []
            if too_busy:
                comparable = bisect_left(shards, (shards[too_busy - 1][0] / 3, 0))
                candidates.append((comparable + too_busy) // 2)
            for given in candidates:
                load = shards[given][0]
                taken = bisect_left(theirs, (load / 2, 0)) // 2
                shifted = load - theirs[taken][0]
                relief = min(shifted, gap - shifted)
                if relief > best_relief:
                    best = kind, given, taken
                    best_relief = relief
        return best

    def _move(self, kind: str, index: int, source: str, target: str) -> None:
        load, number = self._unmoved[source][kind].pop(index)
        self._loads[source] -= load
        self._loads[target] += load
        self._groups.add((target, kind))
        self.moves.append(Move((kind, number), source, target))
