"""``cleancut demo --keep``: restarts processes that exit, as an init system would."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from simulations.processes.demo.children import Child

PAUSE_SECONDS: Final = 0.5
PAUSE_SECONDS_MAX: Final = 8.0
"""The restart backoff doubles up to this limit while a process keeps exiting."""
STEADY_SECONDS: Final = 20.0
"""The backoff is reset once a process has run this long."""


async def keep_running(children: Iterable[Child], say: Callable[[str], None]) -> None:
    """Restart each child whenever it exits, until cancelled."""

    def tell(line: str) -> None:
        with suppress(OSError):  # the output may be a file on the full disk
            say(line)

    async with asyncio.TaskGroup() as group:
        for child in children:
            group.create_task(_keep(child, tell))


async def _keep(child: Child, say: Callable[[str], None]) -> None:
    loop = asyncio.get_running_loop()
    backoff = PAUSE_SECONDS
    while True:
        began = loop.time()
        code = await child.wait()
        if loop.time() - began > STEADY_SECONDS:
            backoff = PAUSE_SECONDS
        say(f"{child.name} ended with {code}, and starts again in {backoff:g} s; its log is {child.log}")
        await asyncio.sleep(backoff)
        backoff = min(2 * backoff, PAUSE_SECONDS_MAX)
        try:
            await child.start_again()
        except OSError as error:
            say(f"{child.name} cannot be started: {error}")
        else:
            say(f"{child.name} runs again; its process is {child.pid}")
