"""A bucket: sequential object store requests for an epoch, for waking a sleeping agent, and for a rollback.

Measured: a coordinator process and 16 in-process participants, with durability ``turn``. Their store is a loopback
bucket with 30 ms per request, or 210 ms while an epoch's requests are counted. One agent of each participant changes
before each epoch. A rollback is timed until an agent of every participant has answered again.

Reference: for the rollback, the time of one request to that bucket.

Bound: an epoch writes its packs concurrently, then its manifest. A sleeping agent's state is in one pack.
"""

from __future__ import annotations

import asyncio
import importlib.util
import os
import sys
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final

from participant import Agent, Context, Participant, handler, value
from protocol.errors import Refused
from protocol.ids import ClusterName
from protocol.storage import connect
from simulations.processes.bench.measure import Row, Settings, row_alone, row_of
from simulations.processes.bench.programs.counter import Add
from simulations.processes.bench.slow_bucket import Bucket, count_sequential, slow_bucket
from simulations.processes.bench.systems import systems

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from simulations.processes.demo.cluster import LocalCluster

NAME = "bucket"
STORE: Final = "s3://bench"
_TIMEOUT_SECONDS: Final = 120
_POLL_SECONDS: Final = 0.01
_SLOWER_TO_COUNT: Final = 7
"""Delay multiplier. Participants and bucket share one GIL, so starting 48 concurrent requests takes over 30 ms."""


class Node(Agent, kind="node"):
    """An agent with 1 kB of unique state. Identical states would be deduplicated in the store and in caches."""

    content = value(bytes, default=b"")

    @handler
    async def on_add(self, ctx: Context, add: Add) -> None:
        """Replace the state."""
        self.content = os.urandom(1000)


class Sleeper(Node, kind="sleeper"):
    """An on-demand `Node`, which is evicted from memory when idle."""


async def run(settings: Settings) -> list[Row]:
    """Measure epochs, wake-ups and rollbacks."""
    if importlib.util.find_spec("obstore") is None:
        sys.stderr.write("The bucket is left out: run `pip install obstore`.\n")
        return []
    size, delay, cycles = settings.pick((2, 0.001, 1), (16, 0.03, 3), (16, 0.03, 9))
    with slow_bucket() as bucket:
        async with systems() as harness, AsyncExitStack() as stack:
            cluster = await harness.cluster({"kind": "manual", "pause_ms": 0, "durability": "turn"}, STORE)
            team = _Team(cluster, bucket, delay)
            for number in range(size):
                member = Participant(
                    Node(str(number)),
                    hosts=[] if number else [Sleeper],
                    id=f"p{number}",
                    folder=cluster.folder,
                    durability="turn",
                    idle_after=0.1,
                )
                team.members.append(await stack.enter_async_context(member))
                stack.push_async_callback(member.abort)  # nobody needs a last epoch
                await member.wait_member()
            await team.epoch()
            epochs = [await team.epoch_in_a_row() for _ in range(cycles)]
            wakes = [await team.wake_in_a_row(f"sleeper/{number}") for number in range(cycles)]
            rollbacks = [(await team.rollback_ms(), await team.request_ms()) for _ in range(cycles)]
    case = f"a rollback of {size} participants"
    return [
        row_alone(NAME, f"requests for an epoch of {size} participants", "in a row", epochs, bar=2),
        row_alone(NAME, "requests to wake a sleeper", "in a row", wakes, bar=1),
        row_of(NAME, case, "rollback / one request", rollbacks, bar=40, against="one request", unit="ms"),
    ]


class _Team:
    """The cluster. Its bucket is slow only while something is measured."""

    def __init__(self, cluster: LocalCluster, bucket: Bucket, delay: float) -> None:
        self.members: list[Participant] = []
        self._cluster = cluster
        self._bucket = bucket
        self._delay = delay

    async def epoch(self) -> int:
        """Take an epoch, as soon as all have accepted the newest topology. Returns its number."""
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            while True:
                try:
                    ended = await self._cluster.call("POST", "/v1/epochs", {"reason": "bench", "wait": True})
                except Refused as refusal:
                    if refusal.code != "not-ready":
                        raise
                    await asyncio.sleep(_POLL_SECONDS)
                    continue
                if ended["state"] != "committed":
                    raise RuntimeError(f"epoch {ended['epoch']} is {ended['state']}: {ended['abort']}")
                return int(ended["epoch"])

    async def epoch_in_a_row(self) -> int:
        """Count the sequential requests of an epoch in which every participant has changed."""
        await self._call_all()
        await self._slowly(self.epoch(), _SLOWER_TO_COUNT)
        return count_sequential(self._bucket.requests)

    async def wake_in_a_row(self, agent: str) -> int:
        """Count the sequential requests of a call to an agent that was evicted from memory."""
        await self.members[0].call(agent, Add(0))
        await self.epoch()
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            while (await self._cluster.call("GET", "/v1/agents?kind=sleeper&asleep=0"))["agents"]:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(_POLL_SECONDS)
        await self._slowly(self.members[0].call(agent, Add(0)))
        return count_sequential(self._bucket.requests)

    async def rollback_ms(self) -> float:
        """Time a rollback to the newest epoch."""
        epoch = await self.epoch()
        before = self.members[0].incarnation

        async def go_back() -> None:
            await self._cluster.call("POST", f"/v1/epochs/{epoch}/restore", {})
            while any(member.incarnation == before for member in self.members):  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(_POLL_SECONDS)
            await self._call_all()

        return await self._slowly(go_back())

    async def request_ms(self) -> float:
        """The time of one request on a connection that is open."""
        store = await asyncio.to_thread(connect, STORE, ClusterName("probe"), writable=True)
        key = f"probe-{time.monotonic_ns()}"
        await asyncio.to_thread(store.put, key, b"x")
        return await self._slowly(asyncio.to_thread(store.get, key, size_max=1))

    async def _call_all(self) -> None:
        await asyncio.gather(*(member.call(f"node/{number}", Add(0)) for number, member in enumerate(self.members)))

    async def _slowly(self, work: Awaitable[Any], factor: int = 1) -> float:
        """Await `work` with the bucket's delay enabled, and return the elapsed milliseconds."""
        self._bucket.delay, self._bucket.requests, began = factor * self._delay, [], time.perf_counter()
        await asyncio.wait_for(work, _TIMEOUT_SECONDS)
        self._bucket.delay = 0.0
        return 1000 * (time.perf_counter() - began)
