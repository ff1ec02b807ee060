"""A chat during a batch: its latency, and the CPU for each document.

Measured: the batch of ``batch`` on one worker, while a chat with priority starts about every two seconds under the same
quota. CPU is that of the worker and PostgreSQL from the batch's start to its end, including the chats.

Reference: the same chat without a batch, and a DBOS queue with priorities, which runs at the same time.

Bound: a chat waits for at most one permit, which is a tenth of a second.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack
from typing import NamedTuple

from simulations.processes.bench.document_service import Service, available_systems, document_service, workload_of
from simulations.processes.bench.measure import Row, Settings, peer_comparison_rows, row_of

NAME = "batch-chat"


class _Result(NamedTuple):
    """One system's figures, in milliseconds."""

    idle_p95: float
    busy_p95: float
    cpu_per_document: float


async def run(settings: Settings) -> list[Row]:
    """Start the systems, and measure them at the same time."""
    systems = available_systems(NAME, settings)
    if not systems:
        return []
    async with AsyncExitStack() as stack:
        services = [await stack.enter_async_context(document_service(system, 1, settings)) for system in systems]
        measured = await asyncio.gather(*(_measure(service, settings) for service in services))
    results = dict(zip(systems, measured, strict=True))
    ours = results["Cleancut"]
    case = "latency (p95) of a chat during the batch"
    samples = [(ours.busy_p95, ours.idle_p95)]
    rows = [row_of(NAME, case, "during the batch / idle", samples, bar=2, against="without a batch", unit="ms")]
    if "DBOS" in results:
        latencies = {system: [result.busy_p95] for system, result in results.items()}
        rows += peer_comparison_rows(NAME, case, "ms", latencies, settings.peers, bars={})
    cpu = {system: [result.cpu_per_document] for system, result in results.items()}
    return rows + peer_comparison_rows(
        NAME, "CPU for a document of a batch", "ms", cpu, settings.peers, bars={"DBOS": 1}
    )


async def _measure(service: Service, settings: Settings) -> _Result:
    documents = workload_of(settings).documents
    # The interval is not a multiple of a second, so that chats meet every phase of a system's polling.
    idle_chats, interval = settings.pick((2, 0.3), (20, 1.93), (100, 1.93))
    await service.chat()  # warm-up
    idle = [await service.chat() for _ in range(idle_chats)]
    cpu_before = service.cpu_seconds()
    chats = []
    async with asyncio.TaskGroup() as tasks:
        batch = tasks.create_task(service.batch(documents))
        while not batch.done():
            # Chats do not wait for each other, or a stall would count only once.
            chats.append(tasks.create_task(service.chat()))
            await asyncio.wait({batch}, timeout=interval)
    cpu = service.cpu_seconds() - cpu_before
    return _Result(_p95(idle), _p95([chat.result() for chat in chats]), 1000 * cpu / documents)


def _p95(values: list[float]) -> float:
    return sorted(values)[math.ceil(0.95 * len(values)) - 1]
