"""Workload `skew`: extends `customers` with an operator who drains a host, undrains it, and swaps busy shards.

When the faults have ended, the host must be empty if it was last drained. After an undrain, the shares must be even
again, and swapped shards must reach the hosts that they were reserved for (I50).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import CommandRequested
from coordinator.leader.load_plan import HostLoad, Move, plan_moves
from coordinator.ledger.commands import CordonCommand
from protocol.shards import Shards, is_balanced, shard_of
from simulations.oracles.recovery.shards import SETTLED_NS
from simulations.workloads.customers import CUSTOMERS, Customers
from simulations.world.event_queue import MS
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.ledger.commands import ReserveCommand
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess


class Skew(Customers):
    """The `customers` workload, plus the operator."""

    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.shared = True  # a host's own effect ledger may keep shards from moving
        self._cluster = cluster
        self._host = self._random.pick(sorted(self.targets))
        self._requests = 0
        cluster.world.after(800 * MS, self._random, self._operate)

    def _leader(self) -> CoordinatorProcess | None:
        leader = self._cluster.log.leader
        return leader if leader is not None and leader.alive and leader.machine.leading else None

    def _request(self, command: CordonCommand | ReserveCommand) -> None:
        if (leader := self._leader()) is not None:
            self._requests += 1
            leader.enter(leader.feed, CommandRequested(request=f"skew-{self._requests}", command=command))

    def _operate(self) -> None:
        if self._cluster.healing:
            return
        if self._random.chance(1, 3):
            self._swap()
        else:
            self._request(CordonCommand(participant=self._host, cordoned=bool(self._random.chance(2, 3))))
        self._cluster.world.after(self._random.between(50 * MS, 1500 * MS), self._random, self._operate)

    def _swap(self) -> list[Move]:
        """Rebalance as if one host had all the load. A run is too short to measure it."""
        leader = self._leader()
        if leader is None or any(member.reserved or member.cordoned for member in leader.ledger.state.topology.members):
            return []
        busy = set(map(shard_of, CUSTOMERS))
        hosts = {}
        for member in leader.ledger.state.topology.members:
            numbers = member.shards.numbers("customer")
            loads = {("customer", number): float(member.id == self._host and number in busy) for number in numbers}
            hosts[member.id] = HostLoad(sum(loads.values()), loads)
        moves = plan_moves(hosts)
        if moves:
            self._request(leader.machine.balancer.command(moves))
        return moves

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.switch.on = False
        self._require(self._is_settled, "shards keep moving")
        leader = self._leader()
        assert leader is not None
        if leader.ledger.state.participants[self._host].cordoned:
            self._require(lambda: not cluster.processes[self._host].truth.shards, f"{self._host} is not drained")
            cluster.probes.hit("skew.drained")
            self._request(CordonCommand(participant=self._host, cordoned=False))
        super().check_liveness(cluster)
        self._require(self._is_settled, "shards keep moving")
        moves = self._swap()
        self._require(lambda: all(map(self._has_arrived, moves)), "swapped shards are not at their new hosts")
        self.oracle.raise_deferred()

    def _has_arrived(self, move: Move) -> bool:
        return self._cluster.processes[move.target].truth.shards.overlaps(Shards.of([move.shard]))

    def _is_settled(self) -> bool:
        leader = self._leader()
        if leader is None or not self._cluster.all_members() or leader.ledger.participants.topology_is_stale:
            return False
        state = leader.ledger.state
        return not state.suspended and not state.topology.leaving and is_balanced(state.topology.members)

    def _require(self, condition: Callable[[], bool], otherwise: str, invariant: str = "I50") -> None:
        world = self._cluster.world
        deadline = world.now + SETTLED_NS
        while world.now < deadline:
            world.run(world.now + 500 * MS)
            if condition():
                return
        raise LivenessViolation(invariant, otherwise)
