"""External processes that use the cluster's API. They never crash, and partitions do not affect them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from participant.clients.client import Client
from protocol.tokens import DAY_MS, new_grant, token_of
from simulations.cluster.loop import DriverLoop
from simulations.world.event_queue import MS, SECOND, Process
from simulations.world.prng import stream

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine

    from simulations.cluster.cluster import SimulatedCluster

_FIRST_NS: Final = 300 * MS
"""The first requests come while the cluster starts."""


class ClientProcess(Process):
    """A process with an event loop."""

    spared = False
    """Its connections break only if the other end dies."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        super().__init__(cluster.world, stream(cluster.options.seed, name), name)
        self.cluster = cluster
        self.loop = DriverLoop(cluster, self, stream(cluster.options.seed, f"loop:{name}"))
        self.unfinished: dict[asyncio.Future[None], None] = {}

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task. If it raises, that ends the run."""
        task = self.loop.create_task(work, name=self.name)
        self.unfinished[task] = None
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Future[None]) -> None:
        del self.unfinished[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.loop.fail(error)

    def repeat(self, visit: Callable[[], Coroutine[Any, Any, None]], pause_ns: int = SECOND) -> None:
        """Start `visit` at random intervals, `pause_ns` apart on average, until the fault phase ends."""

        def start_next() -> None:
            if not self.cluster.healing:
                self.run(visit())
                self.later(1 + self.random.below(2 * pause_ns), start_next)

        self.later(_FIRST_NS + self.random.below(pause_ns), start_next)


class Clients(ClientProcess):
    """The process in which a workload's customers use the product's `Client`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster, "clients")
        addresses = [f"{name}:1" for name in cluster.log.names]
        issued = cluster.wall(self.name) // MS - DAY_MS
        named = token_of(cluster.keys, new_grant(cluster.name, "shop", "client", issued, 365 * DAY_MS))
        self._operator_client = Client(coordinators=addresses, token=cluster.keys.token("operator"))
        self._others = (
            Client(coordinators=addresses[::-1], token=named),
            Client(coordinators=addresses, token=named, direct=False),
        )

    def any(self) -> Client:
        """Pick a client at random. A partitioned host cannot check named tokens, so only one client can use it."""
        return self.random.pick((self._operator_client, self._operator_client, *self._others))

    def incarnation(self) -> int:
        """Return the incarnation shared by the ledger and all live processes, or 0 if they differ (in a rollback)."""
        cluster = self.cluster
        processes = (*cluster.processes.values(), *cluster.frozen, *cluster.fleet.duplicates)
        newest = cluster.oracles.history.incarnation
        return newest if all(process.truth.incarnation == newest for process in processes if process.alive) else 0

    async def close(self) -> None:
        """Close all clients."""
        for client in (self._operator_client, *self._others):
            await client.close()
