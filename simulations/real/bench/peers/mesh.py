"""Measures the snapshots of a program that holds a mesh."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from simulations.real.bench.measure import scratch_folder
from simulations.real.bench.peers.running import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence


@asynccontextmanager
async def mesh(command: Sequence[str], size: int, warm_up: int) -> AsyncIterator[Callable[[], Awaitable[float]]]:
    """Start the program, and let it take so many snapshots. Yields a function that gives the seconds of one more."""
    with scratch_folder() as folder:
        async with running([*command, size], folder) as (child, output):

            async def snapshot() -> float:
                assert child.stdin is not None, "it has a pipe"
                child.stdin.write(b"\n")
                return float(await output.readuntil())

            for _ in range(warm_up):
                await snapshot()
            yield snapshot
