"""A simulated coordinator's HTTP API: the production `Service` and routes, built on its existing ledger and driver."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from aiohttp import web

from coordinator.config import Address, CoordinatorConfig
from coordinator.runtime.api.app import build_app
from coordinator.runtime.changes import Changes
from coordinator.runtime.http.event_stream import EventLog
from coordinator.runtime.http.leader_client import LeaderClient
from coordinator.runtime.http.listener import IDLE_SECONDS_MAX
from coordinator.runtime.ledger_events import LedgerEvents
from coordinator.runtime.raft.seats import Members, Seat
from coordinator.runtime.service import Service
from protocol.errors import Unreachable
from protocol.ids import CoordinatorId
from simulations.cluster.coordinator import ProcessClock
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from coordinator.ledger import Result
    from simulations.cluster.api.connections import ConnectionEnd
    from simulations.cluster.coordinator import CoordinatorProcess


class _Group:
    """The replicated log, as the routes see it."""

    is_ready = True

    def __init__(self, process: CoordinatorProcess, changes: Changes) -> None:
        self._process = process
        self._log = process.cluster.log
        self._changes = changes
        self.members = Members(seats={name: Seat(raft=f"{name}:2", http=f"{name}:1") for name in self._log.names})

    @property
    def leader(self) -> str | None:
        return self._log.hint(self._process) or None

    def status(self) -> dict[str, Any]:
        log = self._log
        peers = {
            name: {"connected": log.healthy(process) and log.healthy(self._process), "acknowledged": process.applied}
            for name, process in log.processes.items()
        }
        return {"applied": self._process.applied, "peers": peers}

    async def barrier(self, timeout: float) -> None:
        process = self._process
        log = self._log
        await asyncio.sleep(2 * process.cluster.options.latency_ns / SECOND)
        led = log.leader is not None and log.healthy(log.leader) and log.healthy(process)
        committed = len(log.entries)
        if not await self._changes.wait_until(lambda: led and process.applied >= committed, timeout):
            raise Unreachable(f"no answer within {timeout:.0f} s")


class SimulatedService(Service):
    """Overrides only startup and shutdown, because the production versions open files and ports."""

    def __init__(self, process: CoordinatorProcess) -> None:
        cluster = process.cluster
        self._process = process
        self.config = CoordinatorConfig(
            id=CoordinatorId(process.name),
            cluster=cluster.name,
            data_dir=Path("/simulated"),
            store="memory:simulated",  # so large states are decoded here, and not by a child process
            http=Address(process.name, 1),
            secret_file=Path("/simulated/secret"),
            allow_plain_http=True,
        )
        self.clock = ProcessClock(process)
        self.boot_id = f"{process.name}.{process.number}"
        self.keys = cluster.keys
        self.store = process.store
        self.ledger = process.ledger
        self.driver = process.driver
        self.events, self.changes = EventLog(self.boot_id), Changes()
        self.group = cast("Any", _Group(process, self.changes))
        self.listener = cast("Any", SimpleNamespace(rejected_connections=0))
        self.forward = LeaderClient(process.name, lambda: self.leader_url, seconds_max=60.0)
        self._admission = cast("Any", SimpleNamespace(waiting=""))
        self._ledger_events = LedgerEvents(self.ledger, self.events, level_max=logging.DEBUG)
        self._ended = asyncio.Event()
        self._ending = False
        self.replica_changed()
        self._runner = web.AppRunner(
            build_app(self), access_log=None, keepalive_timeout=IDLE_SECONDS_MAX, shutdown_timeout=1.0
        )
        self._set_up = process.loop.create_task(self._runner.setup(), name="start of the API")

    def entry_applied(self, text: str, result: Result) -> None:
        """Publish the API events for an applied log entry."""
        self._ledger_events.applied(text, result, old=not self._caught_up)
        self.replica_changed()

    def replica_changed(self) -> None:
        """Wake the requests that wait for the ledger."""
        self._caught_up = self._process.applied >= self._process.entries_at_start
        self.changes.changed()

    async def accept(self, end: ConnectionEnd) -> None:
        """Serve a new connection."""
        await self._set_up
        if self._runner.server is None:
            end.close()
        else:
            await self._process.loop.connect_accepted_socket(self._runner.server, end)

    async def stop(self) -> None:
        """Shut the components down in the same sequence as `Service`."""
        self._ending = True
        self.events.close()
        self.driver.hub.end()
        await self.driver.close()
        await self.forward.close()
        await self._runner.cleanup()
