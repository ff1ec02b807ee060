"""Runs a worker's coordinator on its own thread, so that a handler that blocks the agents' loop cannot stall it."""

from __future__ import annotations

import asyncio
import math
import os
from concurrent.futures import wait
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.policy import PolicySettings
from coordinator.runtime.database.service import POLICY, RELEASE_SECONDS_MAX, DatabaseService
from coordinator.runtime.embedded.loop_thread import LoopThread
from protocol.control.embedded import ApiPort, CoordinatorStatus, RunningWorker

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.measures import Measures
    from protocol.postgres.cluster import Cluster

SILENCE_VARIABLE: Final = "CLEANCUT_POLICY_SILENCE_TIMEOUT_MS"
"""Gives a new cluster its silence timeout, as it does with standalone coordinators."""


async def start(
    url: str,
    cluster: Cluster,
    *,
    name: str,
    durability: str,
    hosts: tuple[str, str],
    port: ApiPort | None,
    tell: Callable[[CoordinatorStatus], None],
) -> RunningWorker:
    """Start the worker's coordinator and join the leader election.

    Args:
        url: The database URL.
        cluster: The cluster's settings, read from the database.
        name: The worker's id.
        durability: The durability mode, if the cluster is new.
        hosts: The worker's bind host and advertised host.
        port: The API port that the application asked for.
        tell: Called on the caller's event loop when the leader, the coordinator URLs or the health changes.

    Raises:
        SnapshotError: The database, the store or a port cannot be used.
    """
    policy = msgspec.structs.replace(POLICY, durability=durability)
    if silence := os.environ.get(SILENCE_VARIABLE):
        given = PolicySettings.from_document({"silence_timeout_ms": silence})
        policy = msgspec.structs.replace(policy, silence_timeout_ns=given.silence_timeout_ns)
    coordinator = WorkerCoordinator(await asyncio.to_thread(DatabaseService, url, cluster, name=name, policy=policy))
    try:
        await coordinator.start(hosts, port, tell)
    except BaseException:
        await coordinator.close()
        raise
    return coordinator


class WorkerCoordinator:
    """A `protocol.control.embedded.RunningWorker`. Its public methods are for the participant's event loop."""

    def __init__(self, service: DatabaseService) -> None:
        self.service = service
        self.http_address = self.durability = ""
        self._loop = asyncio.get_running_loop()
        self._thread = LoopThread()

    async def start(
        self, hosts: tuple[str, str], port: ApiPort | None, tell: Callable[[CoordinatorStatus], None]
    ) -> None:
        """Serve the API, and read the ledger."""
        self._starting = self._thread.submit(self._start(hosts, port))
        # A start that is cancelled halfway would leave a port open.
        tell(await asyncio.shield(asyncio.wrap_future(self._starting)))
        self._thread.submit(self._watch(tell))

    def add_metrics(self, measure: Callable[[], Measures]) -> None:
        async def measure_on_loop() -> Measures:
            return measure()

        self.service.measure = lambda: asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(measure_on_loop(), self._loop)
        )

    def lacks_database(self) -> bool:
        return self.service.group.lacks_database

    async def close(self) -> None:
        """Shut down."""
        await asyncio.to_thread(self._close)

    def _close(self) -> None:
        try:
            wait([self._starting], RELEASE_SECONDS_MAX)
            self._thread.submit(self.service.close()).result()
        finally:
            self._thread.close()

    # --- on the coordinator's thread ----------------------------------------------------------------------------------

    async def _start(self, hosts: tuple[str, str], port: ApiPort | None) -> CoordinatorStatus:
        self.http_address = await self.service.listen(*hosts, port)
        await self.service.start()
        if (policy := self.service.ledger.state.policy) is not None:
            self.durability = policy.durability
        return self._leader_status()

    def _leader_status(self) -> CoordinatorStatus:
        return self.service.group.leader_status._replace(
            failure=self.service.failure, unready=self.service.group.unready
        )

    async def _watch(self, tell: Callable[[CoordinatorStatus], None]) -> None:
        reported = None

        def has_changed() -> bool:
            return self._leader_status() != reported

        while await self.service.changes.wait_until(has_changed, math.inf):
            reported = self._leader_status()
            self._loop.call_soon_threadsafe(tell, reported)
