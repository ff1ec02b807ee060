"""``cleancut demo --keep``: a process that ends is started again, as an init system would do it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from simulations.processes.demo.children import Child

PAUSE_SECONDS: Final = 0.5
PAUSE_SECONDS_MAX: Final = 8.0
"""The pause doubles up to this while a process ends again and again."""
STEADY_SECONDS: Final = 20.0
"""After a process has run this long, the pause is the shortest again."""


async def keep_running(children: Iterable[Child], say: Callable[[str], None]) -> None:
    """Start each of them again whenever it ends, until this is cancelled."""

    def tell(line: str) -> None:
        with suppress(OSError):  # the output may be a file on the full disk
            say(line)

    async with asyncio.TaskGroup() as group:
        for child in children:
            group.create_task(_keep(child, tell))


async def _keep(child: Child, say: Callable[[str], None]) -> None:
    loop = asyncio.get_running_loop()
    pause = PAUSE_SECONDS
    while True:
        began = loop.time()
        code = await child.wait()
        if loop.time() - began > STEADY_SECONDS:
            pause = PAUSE_SECONDS
        say(f"{child.name} ended with {code}, and starts again in {pause:g} s; its log is {child.log}")
        await asyncio.sleep(pause)
        pause = min(2 * pause, PAUSE_SECONDS_MAX)
        try:
            await child.start_again()
        except OSError as error:
            say(f"{child.name} cannot be started: {error}")
        else:
            say(f"{child.name} runs again; its process is {child.pid}")
