"""Workload `strays`: extends `customers` with a host that something is wrong with. It must harm nobody.

Once the faults have ended, the last host goes through one of these:

* It restarts with a closed port, and the coordinator restarts too. It gets no session until the port opens (I160).
* It speaks another protocol version than a restarted coordinator. It keeps its session (I161).
* It loses all its peers, and is drained. Its shards go to the others (I162).
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - the transport sleeps in virtual time
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.ledger.commands import CordonCommand
from protocol.control.same_version import PROTOCOL_VERSION
from protocol.limits import REACH_NS, RECONNECT_NS
from protocol.shards import Shards
from simulations.cluster.transport import SimulatedTransport
from simulations.workloads.customers import Customers
from simulations.workloads.skew import Skew
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_RESTART_NS: Final = 300 * MS


class DialingTransport(SimulatedTransport):
    """Also tries addresses and notices silent peers, as the WebSocket transport does."""

    async def try_address(self, address: str) -> str:
        """See `protocol.ports.DialsPeers`."""
        name = address.removeprefix("ws://").partition(":")[0]
        if self._is_cut_off_from(name):
            await asyncio.sleep(REACH_NS / SECOND)
            return "no answer"
        await asyncio.sleep(self._cluster.probe_latency_ns() / SECOND)
        return ""

    def dial_both_ways(self, peers: frozenset[str]) -> None:
        """Do nothing: an unreachable machine loses the frames of both directions."""

    def silent_peers(self) -> dict[str, str]:
        """See `participant.runtime.network.transports.peer_watch.Watched`."""
        return {peer: "no answer" for peer in self._process.peers if self._is_cut_off_from(peer)}

    def _is_cut_off_from(self, peer: str) -> bool:
        return any(map(self._cluster.fleet.loses_frames, (peer, self._process.place)))


class Strays(Skew):
    """The `customers` workload, plus the host."""

    transport: type[SimulatedTransport] | None = DialingTransport

    def connected(self, cluster: SimulatedCluster) -> None:
        Customers.connected(self, cluster)
        self.shared = True
        self._cluster = cluster
        self._host = max(self.targets)
        self._requests = 0

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._require(self._is_settled, "shards keep moving")
        scenarios = (self._restart_with_a_closed_port, self._meet_another_release, self._drain_without_peers)
        scenarios[self.options.seed % len(scenarios)](cluster.processes[self._host])
        self._require(self._is_settled, f"{self._host} does not get its share again")
        Customers.check_liveness(self, cluster)

    def _restart_with_a_closed_port(self, old: ParticipantProcess) -> None:
        cluster = self._cluster
        cluster.deploy(self._host, SECOND)
        self._require(lambda: not old.alive, f"{self._host} does not leave")
        cluster.fleet.unreachable.append(self._host)
        self._run_for(self._random.between(SECOND, 5 * SECOND))
        self._restart_coordinator()
        self._run_for(2 * REACH_NS)
        if cluster.processes[self._host].truth.session:
            raise Violation("I160", f"{self._host} has joined, although no peer can reach it")
        cluster.fleet.unreachable.remove(self._host)

    def _meet_another_release(self, process: ParticipantProcess) -> None:
        assert process.driver is not None
        link = process.driver.coordinators
        own = link.register_message
        link.register_message = lambda: replace(own(), protocol=PROTOCOL_VERSION - 1)  # type: ignore[method-assign]
        self._restart_coordinator()
        self._run_for(2 * self.options.lease_ns + RECONNECT_NS)
        leader = self._leader()
        assert leader is not None
        record = leader.ledger.state.participants[self._host]
        if not (process.alive and record.live and record.session == process.truth.session):
            raise Violation("I161", f"{self._host} was replaced while it ran, since it has another release")
        del link.register_message

    def _drain_without_peers(self, process: ParticipantProcess) -> None:
        cluster = self._cluster
        cluster.fleet.unreachable.append(self._host)
        self._run_for(self._random.below(5 * SECOND))
        self._request(CordonCommand(participant=self._host, cordoned=True))
        others = [name for name in self.targets if name != self._host]
        shards = process.truth.shards

        def have_moved() -> bool:
            return not shards - Shards.union(cluster.processes[name].truth.shards for name in others)

        self._require(have_moved, f"{self._host} cannot be drained", "I162")
        cluster.fleet.unreachable.remove(self._host)
        self._request(CordonCommand(participant=self._host, cordoned=False))

    def _restart_coordinator(self) -> None:
        self._cluster.crash_coordinator(self._cluster.log.names[0], _RESTART_NS)

    def _run_for(self, duration_ns: int) -> None:
        world = self._cluster.world
        world.run(world.now + duration_ns)
