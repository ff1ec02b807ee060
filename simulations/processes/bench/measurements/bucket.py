"""A bucket: the requests in a row for an epoch, for waking a sleeper, and for a rollback.

Measured: a coordinator in a process of its own, and 16 participants in this one, with durability ``turn``. Their store is a bucket
on loopback that takes 30 ms for each request, and 210 ms while those of an epoch are counted. Before an epoch, one agent of each
participant changes. A rollback lasts until an agent of each has answered again.

Reference: for the rollback, the time of one request to that bucket.

Bound: an epoch writes its packs side by side, and then its manifest. A sleeper's state is in one pack.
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
from simulations.processes.bench.slow_bucket import Bucket, in_a_row, slow_bucket
from simulations.processes.bench.systems import systems

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from simulations.processes.demo.cluster import LocalCluster

NAME = "bucket"
STORE: Final = "s3://bench"
_PATIENCE_SECONDS: Final = 120
_POLL_SECONDS: Final = 0.01
_SLOWER_TO_COUNT: Final = 7
"""All participants and the bucket share one GIL, so 48 requests that go side by side need more than 30 ms to begin."""


class Node(Agent, kind="node"):
    """Has 1 kB of state that no other agent has. Equal states would share their bytes in the store, and in caches."""

    content = value(bytes, default=b"")

    @handler
    async def on_add(self, ctx: Context, add: Add) -> None:
        """Replace the state."""
        self.content = os.urandom(1000)


class Sleeper(Node, kind="sleeper"):
    """The same on demand."""


async def run(settings: Settings) -> list[Row]:
    """Measure each of the three a few times."""
    if importlib.util.find_spec("obstore") is None:
        sys.stderr.write("The bucket is left out: run `pip install 'cleancut[s3]'`.\n")
        return []
    size, delay, cycles = settings.pick((2, 0.001, 1), (16, 0.03, 3), (16, 0.03, 9))
    with slow_bucket() as bucket:
        async with systems() as each, AsyncExitStack() as stack:
            cluster = await each.cluster({"kind": "manual", "pause_ms": 0, "durability": "turn"}, STORE)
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
        self._cluster, self._bucket, self._delay = cluster, bucket, delay

    async def epoch(self) -> int:
        """Take an epoch, as soon as all have accepted the newest topology. Returns its number."""
        async with asyncio.timeout(_PATIENCE_SECONDS):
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
        """The requests in a row for an epoch in which each participant has changed."""
        await self._call_all()
        await self._slowly(self.epoch(), _SLOWER_TO_COUNT)
        return in_a_row(self._bucket.requests)

    async def wake_in_a_row(self, agent: str) -> int:
        """The requests in a row for a call to an agent that has left memory."""
        await self.members[0].call(agent, Add(0))
        await self.epoch()
        async with asyncio.timeout(_PATIENCE_SECONDS):
            while (await self._cluster.call("GET", "/v1/agents?kind=sleeper&asleep=0"))["agents"]:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(_POLL_SECONDS)
        await self._slowly(self.members[0].call(agent, Add(0)))
        return in_a_row(self._bucket.requests)

    async def rollback_ms(self) -> float:
        """The time to go back to the newest epoch."""
        epoch, before = await self.epoch(), self.members[0].incarnation

        async def go_back() -> None:
            await self._cluster.call("POST", f"/v1/epochs/{epoch}/restore", {})
            while any(member.incarnation == before for member in self.members):  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(_POLL_SECONDS)
            await self._call_all()

        return await self._slowly(go_back())

    async def request_ms(self) -> float:
        """The time of one request on a connection that is open."""
        store = await asyncio.to_thread(connect, STORE, ClusterName("probe"), writable=True)
        await asyncio.to_thread(store.put, key := f"probe-{time.monotonic_ns()}", b"x")
        return await self._slowly(asyncio.to_thread(store.get, key, size_max=1))

    async def _call_all(self) -> None:
        await asyncio.gather(*(member.call(f"node/{number}", Add(0)) for number, member in enumerate(self.members)))

    async def _slowly(self, work: Awaitable[Any], factor: int = 1) -> float:
        """Do something while the bucket is slow. Returns its milliseconds."""
        self._bucket.delay, self._bucket.requests, began = factor * self._delay, [], time.perf_counter()
        await asyncio.wait_for(work, _PATIENCE_SECONDS)
        self._bucket.delay = 0.0
        return 1000 * (time.perf_counter() - began)
