"""Moves the named agents of a drained participant, while its program keeps running.

Named agents move only when their session ends. So the driver shuts down gracefully, and a new one joins under the same
id, as after a restart of the process. The leader gives the agents to other hosts meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from protocol.errors import Refused, SnapshotError
from protocol.limits import LEAVE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.runtime.lifecycle.driver import Driver

log = logging.getLogger("cleancut.participant")


class DrainedRestart:
    """Replaces the driver of a participant.

    Args:
        has_left: Called once the driver's session has ended, before it is closed.
        start: Reopens the resources, and starts the next driver.
        failed: Ends the participant.
    """

    def __init__(
        self,
        *,
        has_left: Callable[[], None],
        start: Callable[[], Awaitable[None]],
        failed: Callable[[SnapshotError], None],
    ) -> None:
        self._has_left = has_left
        self._start = start
        self._failed = failed
        self._restart: asyncio.Task[None] | None = None

    def begin(self, driver: Driver) -> None:
        """Hand the agents over, unless the participant is leaving already."""
        if not (driver.departure.in_progress or driver.machine.suspending or driver.machine.leaving):
            driver.tasks.spawn(self._hand_over(driver), name="hand named agents over")

    async def wait(self) -> None:
        """Wait for the next driver, if it is being started."""
        if self._restart is not None:
            await asyncio.shield(self._restart)

    async def _hand_over(self, driver: Driver) -> None:
        then = partial(self._left, driver)
        try:
            await driver.departure.hand_over(seconds=LEAVE_SECONDS, drain=False, lead_in=False, then=then)
        except (TimeoutError, SnapshotError) as error:
            log.warning("%s is drained, and has not handed its agents over yet: %s", driver.id, error)

    def _left(self, driver: Driver) -> None:
        if driver.lifetime.ended.is_set():
            return  # the program has closed the participant meanwhile
        self._has_left()
        self._restart = asyncio.create_task(self._replace(driver), name="join again")

    async def _replace(self, driver: Driver) -> None:
        log.info("%s is drained, has handed its agents over, and joins again", driver.id)
        try:
            driver.has_successor = lambda _: True
            await driver.close_for_restart(Refused("not-started", f"{driver.id} is joining again: try again"))
            driver.roster.detach()
            driver.restorer.forget()
            await self._start()
        except Exception as error:  # the program must learn of it
            log.exception("%s cannot join again", driver.id)
            self._failed(error if isinstance(error, SnapshotError) else Refused("internal", repr(error)))
