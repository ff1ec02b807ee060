"""Workers with database=: call latency, load on the database, and takeover time.

Measured: ``participant.call`` in a worker with ``database=``. Then a ``Client`` that calls 1, 2, 4 and 16 workers,
with PostgreSQL's own counters. Then the time from losing one of three workers until all agents have answered again.

Reference: the same program with ``log=`` and a separate coordinator, on the same server.

Bound: one commit per call. A takeover waits for a 2 s lease, unless the worker's machine reports the process as gone.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from contextlib import asynccontextmanager, closing
from functools import partial
from importlib.util import find_spec
from itertools import product
from typing import TYPE_CHECKING, Final

from coordinator.runtime.database.rows import read_ledger
from coordinator.runtime.database.worker import SILENCE_VARIABLE
from participant import Client
from protocol.postgres.cluster import DEFAULT_NAME
from protocol.postgres.pool import Pool
from protocol.shards import is_balanced
from simulations.processes.bench.installed import server_of
from simulations.processes.bench.measure import Row, Settings, interleave, row_alone, row_of
from simulations.processes.bench.programs.counter import Add
from simulations.processes.bench.running import python_program
from simulations.processes.bench.systems import Systems, systems

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from simulations.processes.bench.running import Program

NAME = "one-url"
_SPREAD_SECONDS: Final = 300
_COUNTS: Final = """
SELECT pg_snapshot_xmax(pg_current_snapshot())::text::float8, (pg_current_wal_insert_lsn() - '0/0')::float8,
  (SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend' AND datname = current_database())"""
"""Counts writing transactions, write-ahead log bytes, and connections other than this one."""


async def run(settings: Settings) -> list[Row]:
    """Measure call cost, database load and takeovers."""
    server = server_of("DBOS")
    if not server or find_spec("psycopg") is None:
        sys.stderr.write(f"{NAME} is left out: run `apt-get install postgresql` and `pip install 'psycopg[binary]'`.\n")
        return []
    async with systems() as harness:
        rows = await _beside_a_coordinator(harness, await harness.postgres(server), settings)
    async with _fleet(server, settings) as fleet:
        for size in settings.pick([2], [1, 2, 4, 16], [1, 2, 4, 16]):
            rows += await fleet.under_load(size)
    # Takeovers use a separate fleet, since agents write more for a while afterwards.
    async with _fleet(server, settings) as fleet:
        return rows + await fleet.takeovers()


@asynccontextmanager
async def _fleet(server: str, settings: Settings) -> AsyncIterator[_Fleet]:
    async with systems() as harness:
        url = await harness.postgres(server)
        with closing(Pool(url)) as pool:
            async with Client(database=url) as client:
                yield _Fleet(harness, url, pool, client, settings)


async def _beside_a_coordinator(harness: Systems, url: str, settings: Settings) -> list[Row]:
    # Use many short cycles, since sync latency drifts by more than the 10% difference to be detected.
    seconds, clients, cycles = settings.pick((0.0, 4, 1), (0.15, 64, 41), (0.3, 64, 101))
    with closing(Pool(url)) as pool:
        await asyncio.to_thread(pool.run, "CREATE SCHEMA raft")
    cluster = await harness.cluster({"durability": "turn"})
    theirs = await harness.start(python_program("counter", "counter", cluster.folder, "turn", f"{url}?schema=raft"))
    ours = await harness.start(python_program("counter", "counter", "", "turn", url))
    latencies = await interleave(
        partial(harness.median_ms, ours, seconds), partial(harness.median_ms, theirs, seconds), cycles
    )
    throughput = partial(harness.per_second, seconds=3 * seconds, clients=clients)
    rates = await interleave(partial(throughput, ours), partial(throughput, theirs), cycles)
    row = partial(row_of, NAME, metric="database= / log=", against="`log=`")
    return [
        row("a call", samples=latencies, unit="ms", bar=1.1),
        row(f"calls from {clients} clients", samples=rates, unit="a second", bar=0.9, at_least=True),
    ]


class _Fleet:
    """Workers on one database, and a client that checks each reply."""

    def __init__(self, harness: Systems, url: str, pool: Pool, client: Client, settings: Settings) -> None:
        self._harness = harness
        self._url = url
        self._pool = pool
        self._client = client
        self._settings = settings
        self._workers: dict[str, Program] = {}
        self._counts = dict.fromkeys((f"counter/k{number}" for number in range(64)), 0)

    async def under_load(self, size: int) -> list[Row]:
        await self._grow(size)
        calls = sum(self._counts.values())
        began = time.monotonic()
        (before,) = await asyncio.to_thread(self._pool.run, _COUNTS)
        await self._call(self._settings.pick(0, 10, 30))  # as long as from one epoch to the next
        (after,) = await asyncio.to_thread(self._pool.run, _COUNTS)
        calls = sum(self._counts.values()) - calls
        case = f"{size} worker{'s' * (size > 1)}"
        return [
            row_alone(NAME, f"{case}: calls over HTTPS", "a second", [calls / (time.monotonic() - began)]),
            row_alone(NAME, f"{case}: commits", "for a call", [(after[0] - before[0]) / calls]),
            row_alone(NAME, f"{case}: write-ahead log", "kB for a call", [(after[1] - before[1]) / calls / 1000]),
            row_alone(NAME, f"{case}: connections", "in all", [after[2]]),
        ]

    async def takeovers(self) -> list[Row]:
        rows = []
        for signum, leads in product((signal.SIGKILL, signal.SIGSTOP), (False, True)):
            took = [await self._lose(signum, leads=leads) for _ in range(self._settings.pick(1, 3, 9))]
            case = f"from {signum.name} to {'the leader' if leads else 'a worker'} until all agents have answered"
            rows.append(row_of(NAME, case, "s", [(seconds, 1) for seconds in took], unit="s", bar=5, always=True))
        return rows

    async def _lose(self, signum: signal.Signals, *, leads: bool) -> float:
        await self._grow(3)
        ((holder,),) = await asyncio.to_thread(self._pool.run, "SELECT holder FROM cleancut_cluster")
        worker = self._workers.pop(next(name for name in self._workers if holder.startswith(f"{name}.") == leads))
        began = time.monotonic()
        worker.process.send_signal(signum)
        await self._call(0)
        if worker.process.returncode is None:
            worker.process.kill()
        return time.monotonic() - began

    async def _grow(self, size: int) -> None:
        while len(self._workers) < size:
            # A short silence timeout, so that the rows for SIGSTOP measure the takeover and not the wait.
            command = python_program("counter", "counter", "", "turn", self._url)
            worker = await self._harness.start(command, {SILENCE_VARIABLE: "2s"})
            self._workers[f"counter-{worker.process.pid}"] = worker
        async with asyncio.timeout(_SPREAD_SECONDS):
            while not await asyncio.to_thread(self._is_spread):  # noqa: ASYNC110 - other processes do it
                await asyncio.sleep(0.25)
        await self._call(self._settings.pick(0, 1, 1))

    def _is_spread(self) -> bool:
        state = read_ledger(self._pool, DEFAULT_NAME).state
        members = state.topology.members
        return len(members) == len(self._workers) and is_balanced(members) and not state.suspended

    async def _call(self, seconds: float) -> None:
        """Call all agents concurrently for this long, each at least once."""
        end = time.monotonic() + seconds

        async def call(agent: str) -> None:
            while True:
                self._counts[agent] += 1
                count = await self._client.call(agent, Add(0), answer=int)
                if count != self._counts[agent]:
                    raise RuntimeError(f"{agent} has answered call {self._counts[agent]} with {count}")
                if time.monotonic() >= end:
                    return

        await asyncio.gather(*map(call, self._counts))
