"""Workload `misfits`: a host of `customers` restarts with another broker, another transport or another store.

It has shut down gracefully or crashed, and the coordinator may restart meanwhile. The host gets no session, an alert
names the cause, and the others take its shards. With the right settings it gets its share again (I164).
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - the transport sleeps in virtual time
from typing import TYPE_CHECKING, Final, cast
from unittest.mock import patch

from participant.runtime.shared import resources
from protocol.limits import REACH_NS
from protocol.shards import Shards
from protocol.storage import MemoryStore
from simulations.cluster.stores import ProcessStore
from simulations.cluster.transport import SimulatedTransport
from simulations.workloads.customers import Customers
from simulations.workloads.strays import Strays
from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from contextlib import ExitStack

    from protocol.ports import PutResult
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.world.event_queue import Process

MISTAKES: Final = ("another broker", "another transport", "another store")


class BrokerTransport(SimulatedTransport):
    """Requests echoes, as the MQTT transport does."""

    @property
    def address(self) -> str:
        has_port = self._workload.mistake_of(self._process) == "another transport"
        return f"ws://{self._process.name}:7000" if has_port else "mqtt:"

    async def try_peer(self, peer: str) -> str:
        """See `protocol.ports.UsesBroker`."""
        process = self._workload.own_process(peer)
        if process is None or self._workload.mistake_of(process) == "another broker":
            await asyncio.sleep(REACH_NS / SECOND)
            return "no answer"
        await asyncio.sleep(self._cluster.probe_latency_ns() / SECOND)
        return ""

    @property
    def _workload(self) -> Misfits:
        return cast("Misfits", self._cluster.workload)


class Misfits(Strays):
    """The `customers` workload behind a broker, plus the host."""

    transport: type[SimulatedTransport] | None = BrokerTransport

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.tick = 2.0  # a run lasts long, and needs little traffic
        self._host = self._random.pick(sorted(self.targets))
        self._mistake = ""

    def own_process(self, name: str) -> ParticipantProcess | None:
        """A host's running process, as opposed to a recovery worker with its id."""
        processes = (*self._cluster.processes.values(), *self._cluster.fleet.duplicates)
        running = (process for process in processes if process.alive and process.host is None)
        return next((process for process in running if process.name == name), None)

    def mistake_of(self, process: Process | None) -> str:
        """What is wrong with the settings of a process, or ""."""
        return self._mistake if process is not None and process is self.own_process(self._host) else ""

    def patch(self, stack: ExitStack) -> None:
        """Make the other store a perfect copy: its host reads what all others do, but nobody sees its writes."""
        put = ProcessStore.put
        copy = MemoryStore(self._cluster.name)

        def put_in_own_store(store: ProcessStore, key: str, data: bytes) -> PutResult:
            has_copy = self.mistake_of(self._cluster.acting) == "another store"
            return copy.put(key, data) if has_copy else put(store, key, data)

        stack.enter_context(patch.object(ProcessStore, "put", put_in_own_store))
        stack.enter_context(patch.object(resources, "_store_may_differ", lambda _config, _control: True))

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._require(self._is_settled, "shards keep moving")
        old = cluster.processes[self._host]
        shards = old.truth.shards
        stop = self._random.pick((cluster.deploy, cluster.crash_participant))
        stop(self._host, SECOND)
        self._require(lambda: not old.alive, f"{self._host} does not leave")
        mistake = self._mistake = MISTAKES[self.options.seed % len(MISTAKES)]
        self._run_for(self._random.between(SECOND, 3 * SECOND))
        if self._random.chance(1, 2):
            self._restart_coordinator()

        self._require(self._is_named, f"no alert says that {self._host} has {mistake}", "I164")
        self._require(lambda: self._are_elsewhere(shards), f"the shards of {self._host} have no host", "I164")
        self._check_not_joined()

        if (misfit := self.own_process(self._host)) is not None:
            misfit.end("restarted with the right settings")
        self._mistake = ""
        self._require(self._is_settled, f"{self._host} is kept out, although its settings are right", "I164")
        Customers.check_liveness(self, cluster)

    def _check_not_joined(self) -> None:
        process = self.own_process(self._host)
        if process is not None and process.truth.session:
            raise Violation("I164", f"{self._host} has joined with {self._mistake}")

    def _is_named(self) -> bool:
        self._check_not_joined()
        leader = self._leader()
        alert = None if leader is None else leader.machine.reachability.alerts().get(self._host)
        return alert is not None and self._mistake in alert.detail

    def _are_elsewhere(self, shards: Shards) -> bool:
        others = [process for name, process in self._cluster.processes.items() if name != self._host]
        return not shards - Shards.union(process.truth.shards for process in others)
