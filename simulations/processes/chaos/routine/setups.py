"""The deployments that a routine run can operate. In each of them, the workers' logs are in PostgreSQL."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import TYPE_CHECKING, Any, NamedTuple

from participant import Client
from protocol.postgres.cluster import read_cluster
from protocol.postgres.pool import Pool
from simulations.processes.demo.broker import start_broker
from simulations.processes.demo.cluster import LocalCluster

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable
    from contextlib import AsyncExitStack
    from pathlib import Path

    from simulations.processes.demo.children import Child


class Api(NamedTuple):
    """Where to read the cluster's status."""

    urls: list[str]
    token: str = ""
    tls: ssl.SSLContext | None = None


class Setup(NamedTuple):
    """A deployment that is ready for workers."""

    worker_settings: dict[str, Any]
    """Arguments of `Participant`."""
    client: Client
    find_api: Callable[[], Awaitable[Api]]
    coordinators: dict[str, Child]
    """By id. Empty if the workers coordinate themselves."""
    broker: Child | None = None


async def start_setup(stack: AsyncExitStack, folder: Path, database: str, *, raft: bool, transport: str) -> Setup:
    """Start the coordinators and the broker, if there are any. The stack stops them."""
    setup = await _with_raft(stack, folder / "raft", database) if raft else _with_database(stack, database)
    stack.push_async_callback(setup.client.close)
    if transport != "mqtt":
        return setup
    (folder / "broker").mkdir()
    broker, url = await start_broker(folder / "broker")
    stack.push_async_callback(broker.stop)
    return setup._replace(broker=broker, worker_settings={**setup.worker_settings, "transport": url})


def _with_database(stack: AsyncExitStack, database: str) -> Setup:
    pool = stack.enter_context(closing(Pool(database)))

    async def find_api() -> Api:
        cluster = await asyncio.to_thread(read_cluster, pool)
        if cluster is None or not cluster.leader:
            return Api([])
        return Api([cluster.leader], cluster.keys.token("viewer"), cluster.trust())

    return Setup({"database": database}, Client(database=database), find_api, {})


async def _with_raft(stack: AsyncExitStack, folder: Path, database: str) -> Setup:
    await asyncio.to_thread(folder.mkdir)
    cluster = LocalCluster(folder, name="routine")
    cluster.prepare({"durability": "turn"})
    stack.push_async_callback(cluster.stop)
    await cluster.start_coordinators()
    urls = [f"http://{coordinator.http}" for coordinator in cluster.coordinators]

    async def find_api() -> Api:
        return Api(urls, cluster.keys.token("viewer"))

    settings = {
        "cluster": cluster.name,
        "coordinators": urls,
        "store": cluster.store,
        "secret_file": cluster.secret_file,
        "durability": "turn",
        "log": database,
    }
    processes = {coordinator.id: coordinator.child for coordinator in cluster.coordinators if coordinator.child}
    return Setup(settings, Client(coordinators=urls, token=cluster.keys.token("operator")), find_api, processes)
