"""Workload `outages`: all hosts of `customers` lose power for longer than `takeover_after`, and return together.

The seed chooses the order of their return, and whether and when the coordinator returns with them. No host may take
over from another, and with turn logs nothing may be rolled back (I163). In some runs one host stays away, and then
the others must take its agents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.workloads.customers import Customers
from simulations.workloads.strays import Strays
from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.transport import SimulatedTransport


class Outages(Strays):
    """The `customers` workload, plus the outage."""

    transport: type[SimulatedTransport] | None = None

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.tick = 1.0  # a run lasts long, and needs little traffic

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._require(self._is_settled, "shards keep moving")
        self._run_for(SECOND + self._random.below(SECOND))
        if self._random.chance(1, 5):
            self._return_without_one()
        else:
            self._return_together()
        Customers.check_liveness(self, cluster)

    def _return_together(self) -> None:
        cluster = self._cluster
        before = dict(cluster.processes)
        rollbacks = cluster.truth.rollbacks.count
        doors = {name: self._doors_at(name) for name in before}
        self._cut_power()
        self._require(self._is_settled, "the cluster does not continue after an outage", "I163")

        needed = 0 if self.options.turns else 1
        if cluster.truth.rollbacks.count > rollbacks + needed:
            raise Violation("I163", "hosts that returned together with intact disks have caused a needless rollback")
        for name, process in cluster.processes.items():
            # A recovery worker counts as a process of the host whose log it takes.
            was_recovered = process.number != before[name].number + 1
            if was_recovered or self._doors_at(name) != doors[name]:
                raise Violation("I163", f"{name} was part of a takeover, although all hosts returned together")

    def _return_without_one(self) -> None:
        cluster = self._cluster
        doors = self._doors_at(self._host)
        cluster.take_down(self._host, for_good=False)
        self._cut_power()
        others = [name for name in self.targets if name != self._host]
        self._require(lambda: doors <= self._doors_at(*others), f"nobody takes over from {self._host}", "I163")
        cluster.bring_back(self._host)
        self._require(self._is_settled, f"{self._host} does not get its share again")

    def _cut_power(self) -> None:
        """Stop all hosts, and run until they begin to return."""
        cluster = self._cluster
        random = self._random
        takeover_ns = self.options.takeover_ns
        down_ns = self.options.lease_ns + random.between(takeover_ns, 3 * takeover_ns)
        for name in cluster.participants:
            cluster.crash_participant(name, down_ns + random.below(takeover_ns // 2))
            cluster.stop_machine(name)
        if random.chance(2, 3):
            long_before = random.below(down_ns)
            among_or_after_them = down_ns + random.below(takeover_ns)
            cluster.crash_coordinator(cluster.log.names[0], random.pick((long_before, among_or_after_them)))
        self._run_for(down_ns)

    def _doors_at(self, *names: str) -> set[str]:
        running = filter(None, map(self._cluster.participant, names))
        return {host.id for process in running for host in process.hosts if host.id.startswith("door/")}
