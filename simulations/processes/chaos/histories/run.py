"""Runs scenarios. In each, clients inside and outside the workers keep making requests during one fault."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Final

import aiohttp
import msgspec

from participant import Client
from protocol.errors import SnapshotError
from simulations.processes.chaos.histories.agents import Bid, Locate, Look, auction
from simulations.processes.chaos.histories.fleet import WORKERS, Fleet
from simulations.processes.chaos.histories.history import Recorder, load
from simulations.processes.chaos.histories.judge import FINAL, build_checker, problems_in
from simulations.processes.chaos.histories.traffic import TIMEOUT_SECONDS, Targets, Traffic
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from pathlib import Path

    from simulations.processes.chaos.outcome import Outcome


_FAILOVER_SECONDS: Final = 60
"""How much longer than the shortest outage a failover may take. A healthy machine needs a few seconds of it."""
_END_SECONDS: Final = 120
_SORTS: Final = ("append", "look", "peek", "search", "ingest", "result", "status")
"""A history proves nothing unless some requests of each sort were answered."""


async def run_scenarios(folder: Path, scenarios: Sequence[str], outcome: Outcome, say: Callable[[str], None]) -> None:
    """Run and judge each scenario in a folder of its name, and write the findings to `outcome`."""
    checker = await asyncio.to_thread(build_checker, folder)
    for scenario in scenarios:
        own = folder / scenario
        own.mkdir()
        problems = []
        try:
            async with AsyncExitStack() as stack:
                await _Scenario(own, Fleet(own, scenario)).run(stack)
        except (SnapshotError, TimeoutError) as error:
            problems.append(f"{type(error).__name__}: {error}")
        history = load(own)
        answered = Counter(operation.what for operation in history if operation.ended is not None)
        problems += [f"no {sort} was answered" for sort in _SORTS if not answered[sort]]
        problems += await asyncio.to_thread(problems_in, history, checker)
        say(f"{scenario}: {answered.total()} of {len(history)} requests answered, {len(problems)} problems")
        outcome.faults[scenario] = 1
        outcome.operations += len(history)
        outcome.problems += [f"{scenario}: {problem}" for problem in problems]
    outcome.consistent = not outcome.problems


class _Scenario:
    def __init__(self, folder: Path, fleet: Fleet) -> None:
        self._folder = folder
        self._fleet = fleet
        self._recorder = Recorder(folder)

    async def run(self, stack: AsyncExitStack) -> None:
        fleet = self._fleet
        await fleet.start(stack)
        self._client = await stack.enter_async_context(Client(database=fleet.url))
        relayed = await stack.enter_async_context(Client(database=fleet.url, direct=False))
        headers = {"Authorization": f"Bearer {await fleet.operator_token()}"}
        self._http = await stack.enter_async_context(aiohttp.ClientSession(headers=headers))
        self._targets = targets = Targets(await self._spread("list", each=2), await self._spread("inbox", each=1))
        (self._folder / "targets.new").write_bytes(msgspec.json.encode(targets))
        (self._folder / "targets.new").rename(self._folder / "targets.json")

        direct = Traffic("direct", self._client, self._recorder, targets, self._folder)
        traffic = asyncio.gather(
            direct.run((1, direct.search), (0.25, lambda: self._peek_over_http(direct.any_list()))),
            Traffic("relayed", relayed, self._recorder, targets, self._folder).run(),
        )
        try:
            await asyncio.sleep(5)
            await fleet.inject(self._all_take_calls)
            await self._all_take_calls()
            await asyncio.sleep(6)
        finally:
            (self._folder / "stop").touch()
            await traffic
        fleet.check_running()
        await self._look_at_everything()

    async def _spread(self, prefix: str, *, each: int) -> list[str]:
        """Find agents of which every worker has `each`. One that has just joined needs a moment to get its share."""
        names = [f"items/{prefix}{number}" for number in range(12 * WORKERS)]
        for _ in range(_END_SECONDS):
            by_process: dict[int, list[str]] = {}
            for name in names:
                by_process.setdefault(await self._client.call(name, Locate(), timeout=_END_SECONDS), []).append(name)
            if len(by_process) == WORKERS:
                return [name for hosted in by_process.values() for name in hosted[:each]]
            await asyncio.sleep(1)
        raise ClusterFailed("a worker has got no agents")

    async def _peek_over_http(self, agent: str) -> None:
        """Read at any worker, as a client behind a load balancer does."""
        worker = random.choice(self._fleet.workers)  # noqa: S311 - no secret
        url = f"http://127.0.0.1:{worker.http_port}/v1/agents/{agent}/messages?wait={TIMEOUT_SECONDS}s"

        async def items() -> object:
            async with (
                asyncio.timeout(TIMEOUT_SECONDS),
                self._http.post(url, json={"type": "Peek", "body": {}}) as response,
            ):
                return (await response.json())["reply"]

        await self._recorder.record(f"http {worker.process.name}", "peek", agent, items())

    async def _all_take_calls(self) -> None:
        """Wait for the end of a failover, with the short timeout that must not tie a client to a silent server."""
        calls = (partial(self._client.call, agent, Look(), timeout=TIMEOUT_SECONDS) for agent in self._targets.lists)
        try:
            async with asyncio.timeout(_FAILOVER_SECONDS):
                await asyncio.gather(*map(_insist, calls))
        except TimeoutError:
            raise ClusterFailed("the failover has not ended: some lists still take no calls") from None

    async def _look_at_everything(self) -> None:
        client = self._client

        async def result(agent: str) -> str:
            name = agent.partition("/")[2]
            await client.start(auction, name, timeout=_END_SECONDS)
            await client.ingest(agent, Bid("last"), timeout=_END_SECONDS)
            return await client.workflow(auction, name).result(_END_SECONDS)

        for agent in sorted({operation.agent for operation in load(self._folder) if operation.what == "bid"}):
            await self._recorder.record("direct", FINAL, agent, result(agent))
        # The input of a worker that has just returned may still be on its way.
        await client.wait_quiet(timeout=_END_SECONDS)
        for agent in (*self._targets.lists, *self._targets.inboxes):
            await self._recorder.record("direct", FINAL, agent, client.call(agent, Look(), timeout=_END_SECONDS))


async def _insist[T](request: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await request()
        except SnapshotError, TimeoutError:
            await asyncio.sleep(0.2)
