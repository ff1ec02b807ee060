"""The requests that clients make throughout a scenario, whether they run inside a worker or outside."""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from simulations.processes.chaos.histories.agents import Append, Bid, Items, Look, Peek, auction

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from pathlib import Path

    from participant import Client
    from simulations.processes.chaos.histories.history import Recorder

TIMEOUT_SECONDS: Final = 4
"""Shorter than any failover, as in a web server."""
_SLOT_SECONDS: Final = 2
_OPEN_MAX: Final = 4
"""Requests of one sort that one client has open."""


class Targets(msgspec.Struct):
    """The agents of a scenario. Each worker hosts some of them at first."""

    lists: list[str]
    """They get calls and reads."""
    inboxes: list[str]
    """They get plain input, for which no order is promised."""


def current_slot() -> int:
    """Return the number of the auction that takes bids now. All processes agree on it."""
    return int(time.monotonic() / _SLOT_SECONDS)


class Traffic:
    """The requests of one client. They continue until the file ``stop`` exists."""

    def __init__(self, name: str, client: Client, recorder: Recorder, targets: Targets, folder: Path) -> None:
        self._name = name
        self._client = client
        self._recorder = recorder
        self._targets = targets
        self._stop = folder / "stop"
        self._random = random.Random()  # noqa: S311 - no secret

    async def run(self, *more: tuple[float, Callable[[], Coroutine[Any, Any, None]]]) -> None:
        """Make the usual requests, and `more`: each is an average pause with a function that makes one."""
        usual = (0.6, self.append), (2, self.look), (0.25, self.peek), (1.5, self.ingest), (1, self.bid)
        await asyncio.gather(*(self._repeat(*sort) for sort in (*usual, (0.7, self.follow_auction), *more)))

    async def _repeat(self, seconds: float, request: Callable[[], Coroutine[Any, Any, None]]) -> None:
        running: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            while not self._stop.exists():
                await asyncio.sleep(seconds * self._random.uniform(0.5, 1.5))
                if len(running) < _OPEN_MAX:
                    running.add(task := group.create_task(request()))
                    task.add_done_callback(running.discard)

    def any_list(self) -> str:
        """Pick a list at random."""
        return self._random.choice(self._targets.lists)

    async def _record(self, what: str, agent: str, request: Awaitable[object], item: str = "") -> None:
        await self._recorder.record(self._name, what, agent, request, item)

    async def append(self) -> None:
        """Append to a list, with an idempotency key or without."""
        agent = self.any_list()
        item = self._recorder.unique()
        token = self._random.choice(("", item))
        call = self._client.call(agent, Append(item), token=token, timeout=TIMEOUT_SECONDS)
        await self._record("append", agent, call, item)

    async def look(self) -> None:
        """Fetch a list with an ordinary call."""
        agent = self.any_list()
        await self._record("look", agent, self._client.call(agent, Look(), timeout=TIMEOUT_SECONDS))

    async def peek(self) -> None:
        """Fetch a list with a read."""
        agent = self.any_list()
        await self._record("peek", agent, self._client.call(agent, Peek(), timeout=TIMEOUT_SECONDS))

    async def search(self) -> None:
        """A search is a read of one of the lists that it finds."""
        agent = self.any_list()

        async def items() -> object:
            found = self._client.agents(Items, fields=["items"], timeout=2 * TIMEOUT_SECONDS)
            return {each.agent: each.fields["items"] async for each in found}[agent]

        await self._record("search", agent, items())

    async def ingest(self) -> None:
        """Append to an inbox, without waiting for a reply."""
        agent = self._random.choice(self._targets.inboxes)
        item = self._recorder.unique()

        async def acknowledged() -> None:
            await self._client.ingest(agent, Append(item), timeout=TIMEOUT_SECONDS)

        await self._record("ingest", agent, acknowledged(), item)

    async def bid(self) -> None:
        """Start the current auction, if nobody has, and bid in it."""
        name = str(current_slot())

        async def acknowledged() -> None:
            await self._client.start(auction, name, timeout=TIMEOUT_SECONDS)
            await self._client.ingest(f"auction/{name}", Bid(self._recorder.unique()), timeout=TIMEOUT_SECONDS)

        await self._record("bid", f"auction/{name}", acknowledged())

    async def follow_auction(self) -> None:
        """Ask for the result or the status of a recent auction."""
        name = str(current_slot() - self._random.choice((0, 0, 0, 1, 2, 7)))
        handle = self._client.workflow(auction, name)

        async def status() -> str:
            return (await handle.status(timeout=TIMEOUT_SECONDS)).status

        if self._random.getrandbits(1):
            await self._record("result", handle.id, handle.result(TIMEOUT_SECONDS))
        else:
            await self._record("status", handle.id, status())
