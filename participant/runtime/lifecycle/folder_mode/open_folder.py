"""Opens a participant's ``folder=``. A program that runs *alone*, without a cluster, also embeds a coordinator."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, aclosing
from typing import TYPE_CHECKING, Final

from participant.hidden import require_package
from participant.machine.events import EpochWanted
from participant.runtime.base.plain_log import DATA_LOCATIONS
from participant.runtime.lifecycle.folder_mode.claim import FolderInUse, lock, record_used_kinds, set_up
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from protocol.errors import ConfigError, SnapshotError
from protocol.lazy import import_quickly
from protocol.system.disk_space import retry_startup

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.config import ParticipantConfig
    from participant.runtime.lifecycle.driver import Driver
    from participant.runtime.lifecycle.folder_mode.settings import NamedFolder
    from participant.runtime.shared.program import Program
    from protocol.control.embedded import ApiPort, RunningFolder

log = logging.getLogger("cleancut.participant")

_COORDINATOR: Final = "coordinator.runtime.embedded.folder"
"""Loaded by name when it is needed, because the two packages do not import each other."""
FIRST_EPOCH_SECONDS: Final = 1.0
"""The delay of the first epoch, so that a program that never runs for a full interval still gets epochs."""


class OpenFolder:
    """Holds the folder's lock and the embedded coordinator.

    Args:
        folder: The configured folder.
        named: The program has given an id, so others may share a cluster's folder with it.
        port: Where a program in folder mode offers the API; None: only in its folder.
    """

    def __init__(self, folder: NamedFolder, *, named: bool, port: ApiPort | None) -> None:
        self._folder = folder
        self._port = port
        self.alone = folder.alone
        self.path = folder.path
        self.http_address = ""
        self._exclusive = folder.alone or not named
        self._opened = AsyncExitStack()
        self._coordinator: RunningFolder | None = None
        self._used_before: frozenset[str] = frozenset()
        self._first_incarnation = 0

    async def open(self, config: ParticipantConfig, program: Program, given_up: Callable[[], bool]) -> None:
        """Take the folder. Call `close` after an error, too.

        If the disk is full, the lock is released between attempts, so that `cleancut store gc` can free space.

        Raises:
            SnapshotError: It is in use, or cannot be used.
        """

        async def attempt() -> None:
            try:
                await self._open(config, program)
            except SnapshotError:
                await self.close()
                raise

        await retry_startup(asyncio.sleep, attempt, given_up, meanwhile=(FolderInUse,))

    async def _open(self, config: ParticipantConfig, program: Program) -> None:
        folder = self._folder
        DATA_LOCATIONS.append(("--dir", str(folder.path)))
        self._opened.callback(DATA_LOCATIONS.remove, ("--dir", str(folder.path)))
        try:
            if self._exclusive:
                self._opened.callback((await lock(folder)).release)
            if folder.alone:
                self._used_before = await asyncio.to_thread(set_up, folder, config, program)
                require_package("coordinator", "certificate_expiry")
                coordinator = await import_quickly(_COORDINATOR).start(folder.path, config.durability, self._port)
                self._opened.push_async_callback(coordinator.close)
                self._coordinator = coordinator
                self.http_address = coordinator.http_address
        except OSError as error:
            why = "it is a file" if isinstance(error, FileExistsError) else error.strerror
            raise ConfigError("folder", f"{error.filename or folder.path} cannot be used: {why}") from None

    def connections(self, config: ParticipantConfig) -> tuple[LocalControl, MemoryTransport] | None:
        """A new control connection and transport for a program in folder mode; None: the settings name them."""
        if self._coordinator is None:
            return None
        return LocalControl(self._coordinator), MemoryTransport(config.id, MemoryHub())

    @property
    def declared_before(self) -> tuple[str, ...] | None:
        """The agents that the last process of a program in folder mode had declared, or None in a cluster."""
        return None if self._coordinator is None else self._coordinator.declared_before

    async def started(self, driver: Driver, *, wait: bool) -> None:
        """Schedule the first epoch in folder mode. With `wait`, also wait until the agents are loaded.

        Raises:
            SnapshotError: The participant has ended instead.
        """
        if self._coordinator is None:
            return
        self._coordinator.add_metrics(driver.host_api.measure)
        driver.tasks.spawn(_first_epoch(driver), name="first epoch")
        if wait:
            with driver.events.buffering():
                await _wait_for_agents(driver)
            driver.lifetime.check()
        self._first_incarnation = driver.machine.incarnation

    async def leave(self, driver: Driver, seconds: float) -> None:
        """Take a final epoch in folder mode, so that changed code can resume from it."""
        if self._coordinator is None or driver.lifetime.ended.is_set() or driver.machine.topology is None:
            return
        try:
            await driver.departure.hand_over(seconds=seconds, drain=False, exits=True)
        except TimeoutError:
            log.warning("%s has no final epoch; the next start will run crash recovery", self._folder.path)

    async def stopped(self, driver: Driver) -> None:
        """Record the kinds in use, once the agents get no more input."""
        if self._coordinator is None or driver.lifetime.failure is not None:
            return
        # A rollback loads the agents again, so they no longer know what they have done in this process.
        if driver.machine.incarnation == self._first_incarnation:
            used = self._used_before.union(driver.on_demand.used_kinds())
            await asyncio.to_thread(record_used_kinds, self._folder.path, used)

    async def close(self) -> None:
        """End the coordinator, then free the folder."""
        await self._opened.aclose()


async def _first_epoch(driver: Driver) -> None:
    await driver.lifetime.member.wait()
    await asyncio.sleep(FIRST_EPOCH_SECONDS)
    driver.feed(EpochWanted(reason="the program has started"))


async def _wait_for_agents(driver: Driver) -> None:
    """Wait for the declared agents. After a graceful shutdown they arrive with a later topology than the first."""
    declared = set(driver.program.declared)
    async with aclosing(driver.events.listen()) as events:
        while not (driver.lifetime.member.is_set() and declared <= driver.roster.by_id.keys()):
            if await anext(events, None) is None:
                return
