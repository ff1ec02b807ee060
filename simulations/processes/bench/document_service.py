"""Runs the document service of ``batch`` and ``batch-chat`` on one system, against a fake model with a quota.

The model counts the requests and refusals itself, so no figure depends on what a system reports about its own limits.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from bisect import bisect_right
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from aiohttp import web

from simulations.processes.bench.installed import server_of
from simulations.processes.bench.running import Program, python_program
from simulations.processes.bench.systems import systems

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from simulations.processes.bench.measure import Settings


class Workload(NamedTuple):
    """The size of the batch, and the model's quota and speed. Times are in seconds."""

    documents: int = 2_000
    concurrency: int = 20
    requests: int = 600
    period: int = 60
    latency: float = 0.5


def workload_of(settings: Settings) -> Workload:
    """Return the workload for a run's size. Even a quick run must span several periods of the quota."""
    return settings.pick(Workload(documents=24, requests=20, period=1, latency=0.02), Workload(), Workload())


def available_systems(benchmark: str, settings: Settings) -> list[str]:
    """Return the systems to measure. If a prerequisite is missing, say so and return none."""
    if sys.platform == "linux" and server_of("DBOS") and find_spec("psycopg") is not None:
        return ["Cleancut", *({"DBOS"} & settings.peers.keys())]
    remedy = "`apt-get install postgresql` and `pip install 'psycopg[binary]'`"
    sys.stderr.write(f"{benchmark} is left out: it needs Linux, {remedy}.\n")
    return []


class QuotaModel:
    """Answers 429 to any request beyond the concurrency, or beyond the rate in a sliding window."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._running = 0
        self._accepted_at: list[float] = []
        self.answered: set[str] = set()
        self.refused = 0

    async def handle(self, request: web.BaseRequest) -> web.Response:
        """Answer or refuse one request. Its path is the prompt."""
        quota = self._workload
        now = time.monotonic()
        recent = len(self._accepted_at) - bisect_right(self._accepted_at, now - quota.period)
        if self._running >= quota.concurrency or recent >= quota.requests:
            self.refused += 1
            return web.Response(status=429)
        self._accepted_at.append(now)
        self._running += 1
        await asyncio.sleep(quota.latency)
        self._running -= 1
        self.answered.add(request.path)
        return web.Response(text=f"A summary of {request.path}. " * 10)

    def percent_used(self) -> float:
        """Return the share of the rate that was used. The last, partial period is left out, as the work ran out."""
        quota = self._workload
        first = self._accepted_at[0]
        periods = max(1, (self._accepted_at[-1] - first) // quota.period)
        return 100 * bisect_right(self._accepted_at, first + periods * quota.period) / (periods * quota.requests)


class Service:
    """One system's running workers. Commands go to the first."""

    def __init__(self, model: QuotaModel, workers: list[Program], database_pid: int) -> None:
        self.model = model
        self._worker = workers[0]
        self._pids = [database_pid, *(worker.process.pid for worker in workers)]
        self._pending: dict[str, asyncio.Event] = {}
        self._chats = 0

    async def read_replies(self) -> None:
        """Complete commands as the worker echoes them. Raises if the worker exits or hangs."""
        while True:
            self._pending.pop((await self._worker.line()).strip()).set()

    async def _run(self, command: str) -> None:
        finished = self._pending[command] = asyncio.Event()
        self._worker.write_line(command)
        await finished.wait()

    async def batch(self, documents: int) -> None:
        """Process a batch. Raises `RuntimeError` if the system reports its end before the model has seen all of it."""
        await self._run(f"batch {documents}")
        answered = sum(path.startswith("/document") for path in self.model.answered)
        if answered != documents:
            raise RuntimeError(f"{self._worker.command} finished after {answered} of {documents} documents")

    async def chat(self) -> float:
        """Send one chat message, and return the milliseconds until its reply."""
        self._chats += 1
        began = time.monotonic()
        await self._run(f"chat {self._chats}")
        return 1000 * (time.monotonic() - began)

    def cpu_seconds(self) -> float:
        """Return the CPU time of the workers and the database so far, including their child processes."""
        ticks = 0
        for path in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):  # the process has just exited
                fields = path.read_bytes().rpartition(b")")[2].split()
                if int(path.parent.name) in self._pids or int(fields[1]) in self._pids:
                    ticks += sum(map(int, fields[11:15]))  # user and system time, also of exited children
        return ticks / os.sysconf("SC_CLK_TCK")


@asynccontextmanager
async def document_service(system: str, workers: int, settings: Settings) -> AsyncIterator[Service]:
    """Start a model, a PostgreSQL server and the workers of "Cleancut" or "DBOS"."""
    workload = workload_of(settings)
    model = QuotaModel(workload)
    async with AsyncExitStack() as stack:
        server = web.ServerRunner(web.Server(model.handle, access_log=None))
        await server.setup()
        stack.push_async_callback(server.cleanup)
        await web.TCPSite(server, "127.0.0.1", 0).start()
        harness = await stack.enter_async_context(systems())
        url = await harness.postgres(server_of("DBOS"))
        arguments = (url, server.addresses[0][1], workload.concurrency, workload.requests, workload.period)
        command = python_program("documents", *arguments)
        if system == "DBOS":
            command = python_program("dbos_documents", *arguments, python=settings.peers[system].python)
        programs = [await harness.start(command) for _ in range(workers)]
        service = Service(model, programs, await asyncio.to_thread(_server_pid, url))
        async with asyncio.TaskGroup() as tasks:
            reader = tasks.create_task(service.read_replies())
            yield service
            reader.cancel()


def _server_pid(url: str) -> int:
    import psycopg

    with psycopg.connect(url) as database:
        ((text,),) = database.execute("SELECT pg_read_file('postmaster.pid')")
    return int(text.split()[0])
