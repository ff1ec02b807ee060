"""Waits until a cut shows that the team has nothing left to do."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from participant.events import EpochCommitted
from participant.machine.events import EpochWanted
from participant.runtime.base.threads import in_thread
from protocol.epochs.stored import read_outline
from protocol.errors import Refused
from protocol.offline.work import Work, work_in

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.runtime.shared.core import Core
    from participant.runtime.shared.event_stream import EventStream
    from protocol.ports import ObjectStore

QUIET_WANTED: Final = "somebody waits for quiet"
"""The reason of such an epoch."""
_AGAIN_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 0.02
_PAUSE_SECONDS_MAX: Final = 1.0
"""Each look costs an epoch. The pause between two doubles up to this."""


async def until_quiet(look: Callable[[], Awaitable[Work]], seconds: float | None) -> int:
    """Look until no work is left, and return that epoch. `look` takes a new one.

    After a restart, input enters again from the logs, and a cut may come before it. So it takes two quiet cuts in a row,
    without input between them.

    Raises:
        TimeoutError: It names the last work that was seen.
    """
    pause, quiet_at, left = _PAUSE_SECONDS, None, ["no epoch has committed; `cleancut doctor` says why"]
    try:
        async with asyncio.timeout(seconds):
            while True:
                work = await look()
                if not work.left and work.inputs == quiet_at:
                    return work.epoch
                quiet_at, left = None if work.left else work.inputs, work.left or ["input has come lately"]
                await asyncio.sleep(pause if work.left else _PAUSE_SECONDS)
                pause = min(2 * pause, _PAUSE_SECONDS_MAX)
    except TimeoutError:
        raise TimeoutError(f"the team is not quiet after {seconds} s: {'; '.join(left)}") from None


async def look_from(core: Core, events: EventStream, store: ObjectStore, *, timers: bool) -> Work:
    """A participant's `look`. The epoch may have begun earlier, but this participant's cut has not."""
    await core.lifetime.wait(core.lifetime.member)
    committed = asyncio.ensure_future(_committed_after(core, events, core.machine.newest_epoch))
    try:
        while not committed.done():
            core.feed(EpochWanted(reason=QUIET_WANTED))  # again and again, since a new leader has not heard it
            await asyncio.wait([committed], timeout=_AGAIN_SECONDS)
    finally:
        committed.cancel()
    epoch = committed.result()
    return await in_thread(lambda: work_in(store, read_outline(store, epoch), timers=timers))


async def _committed_after(core: Core, stream: EventStream, epoch: int) -> int:
    async with aclosing(stream.listen(kept=False)) as events:
        async for event in events:
            if isinstance(event, EpochCommitted) and event.epoch > epoch:
                return event.epoch
    core.lifetime.check()
    raise Refused("ended", f"{core.id} has ended")
