"""Adds the HTTP API to a simulated cluster, and patches its code to use virtual time, randomness and connections.

Two external processes call the API: `Clients` sends the workload's customer requests, and `MonitoringClient` reads the
monitoring endpoints.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

import aiohttp

from coordinator.runtime.http.plain_posts import PlainPosts
from simulations.cluster.api.clients import Clients
from simulations.cluster.api.connections import ClientConnector, Connections, Connector
from simulations.cluster.api.monitor import MonitoringClient
from simulations.cluster.api.service import SimulatedService
from simulations.cluster.limits import SeededNames
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from contextlib import ExitStack

    from simulations.cluster.api.connections import ConnectionEnd, Endpoint
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess

_ROUTES: Final = ("agents", "alerts", "app", "dead_letters", "health", "hosts", "operator_requests", "views")
_USERS_OF: Final = {
    "time": (
        *(f"coordinator.runtime.api.{name}" for name in _ROUTES),
        "coordinator.runtime.http.audit",
        "coordinator.runtime.http.named_tokens",
        "participant.clients.client",
        "participant.runtime.api.calling.api_link",
        "participant.runtime.api.calling.host_finder",
    ),
    "monotonic": (
        "aiohttp.connector",
        "coordinator.runtime.api.restore_check",
        "participant.runtime.cluster.operators.state_check",
    ),
    "time_ns": (
        "participant.effects.backend",
        "participant.runtime.execution.steps.ledger_client",
    ),
    "secrets": (
        "coordinator.runtime.api.erasure",
        "coordinator.runtime.http.audit",
        "participant.clients.http_backend",
    ),
    "asyncio": (
        "aiohttp.client_reqrep",
        "aiohttp.connector",
        "aiohttp.web_protocol",
        "coordinator.runtime.http.plain_posts",
    ),
    "shutil": ("coordinator.runtime.api.own_checks",),
    "is_loopback": ("protocol.control.hosts",),
    "TCPConnector": ("aiohttp",),
    "NetworkConnector": ("participant.runtime.api.calling.connectors",),
    "aiohttp": ("coordinator.runtime.http.leader_client",),
    "PlainPosts": ("coordinator.runtime.api.at_host",),
    "_OPEN": ("participant.runtime.api.calling.api_link",),
}
"""Name -> the modules in which a run replaces it."""
_END_NS: Final = 30 * SECOND
"""Time allowed for outstanding customer requests at the end of a run: several times their timeouts."""


class ApiWorld:
    """The HTTP connections and external clients of a run with `Options.api`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.connections = Connections(cluster)
        self.clients = Clients(cluster)
        self.monitor = MonitoringClient(cluster, self.connections.oracle.tokens)

    def boot(self) -> None:
        """Start the workload's customers and the monitoring client."""
        self._cluster.workload.use_api(self)
        self.monitor.repeat(self.monitor.send_random_request, SECOND // 2)

    @staticmethod
    def service(process: CoordinatorProcess) -> SimulatedService:
        """Create the API service for a starting coordinator."""
        return SimulatedService(process)

    def check_requests_complete(self) -> None:
        """Run the fault-free cluster until every customer request has completed.

        Raises:
            LivenessViolation: A request hangs beyond its timeout (P10).
        """
        world = self._cluster.world
        clients = self.clients
        if not world.run(world.now + _END_NS, until=lambda: not clients.unfinished):
            raise LivenessViolation("P10", f"{len(clients.unfinished)} customers wait beyond their time limits")
        clients.enter(clients.run, clients.close())

    def apply(self, stack: ExitStack) -> None:
        """Patch the API's clocks, randomness and network access until `stack` is closed."""
        cluster = self._cluster

        def now() -> float:
            return asyncio.get_running_loop().time()

        def wall() -> int:
            return cluster.wall("" if cluster.acting is None else cluster.acting.place)

        replacements = {
            "time": SimpleNamespace(monotonic=now, time_ns=wall, time=lambda: wall() / SECOND),
            "monotonic": lambda: cluster.world.now / SECOND,
            "time_ns": wall,
            "secrets": SeededNames(f"{cluster.options.seed} api"),
            "asyncio": SimpleNamespace(**{**vars(asyncio), "Task": _task}),
            "shutil": SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=1 << 40)),
            "is_loopback": lambda _: True,  # so hosts are reached without TLS
            "TCPConnector": partial(Connector, self.connections),
            "NetworkConnector": partial(ClientConnector, self.connections),
            "aiohttp": aiohttp,  # a `LazyModule` would remember the connector beyond this run
            "PlainPosts": _NumberedPosts,
            "_OPEN": set(),
        }
        # All are imported first, so that none of them keeps a replacement that it has imported by name.
        for module, name in [(import_module(path), name) for name, users in _USERS_OF.items() for path in users]:
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, replacements[name])
        for throttled in map(logging.getLogger, ("cleancut.refusals.overload", "cleancut.refusals.outage")):
            stack.callback(setattr, throttled, "filters", throttled.filters)
            throttled.filters = []  # the rate limiter uses the real clock
        for logger in map(logging.getLogger, ("cleancut.api", "aiohttp.server")):
            logger.addFilter(self._fail_on_handler_error)
            stack.callback(logger.removeFilter, self._fail_on_handler_error)
        stack.callback(self.connections.abandon)

    def _fail_on_handler_error(self, record: logging.LogRecord) -> bool:
        """Log filter that fails the run when a request handler raises. The server itself would only log the error."""
        error = record.exc_info and record.exc_info[1]
        process = cast("Endpoint | None", self._cluster.acting)
        if error and record.levelno >= logging.ERROR and process is not None and process.alive:
            process.loop.fail(error)
        return not error


def _task(work: Coroutine[Any, Any, Any], *, loop: asyncio.AbstractEventLoop, **_: object) -> asyncio.Task[Any]:
    """Create tasks through the loop, so that it can close them at the end of the run."""
    return loop.create_task(work)


class _NumberedPosts(PlainPosts):
    """Hashes by connection number: a host closes connections in set order, which must be deterministic."""

    def __hash__(self) -> int:
        return cast("ConnectionEnd", self.transport).number
