"""Starts and stops a participant: opens its resources, creates its driver, and shuts down gracefully.

A participant may use several drivers in sequence: to recover the log of an earlier program version, to switch to the
cluster's durability mode, to rejoin after being fenced, and to hand its named agents over when it is drained.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.messaging import redefinition
from participant.config import ParticipantConfig
from participant.runtime.api.ingress.measures import measures
from participant.runtime.base.clock import Clock
from participant.runtime.base.own_loop import OwnLoop
from participant.runtime.cluster.control.durability import DurabilityRestart, clusters_durability, has_turn_log
from participant.runtime.lifecycle.drained_restart import DrainedRestart
from participant.runtime.lifecycle.driver import Driver
from participant.runtime.lifecycle.folder_mode.open_folder import OpenFolder
from participant.runtime.network.connection.client import Control
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.processes import NOTED
from participant.runtime.shared.event_stream import EventStream
from participant.runtime.shared.lifetime import Lifetime
from participant.runtime.shared.observer import Observer
from participant.runtime.shared.program import Program
from participant.runtime.shared.resources import Resources, open_resources
from protocol.errors import FencedError, Refused, SnapshotError
from protocol.ids import ParticipantId
from protocol.limits import LEAVE_SECONDS
from protocol.ports import Transport
from protocol.system.disk_space import retry_startup

if TYPE_CHECKING:
    from participant.runtime.lifecycle.database_mode.open_database import OpenDatabase
    from participant.runtime.lifecycle.database_mode.rejoin import Rejoin

log = logging.getLogger("cleancut.participant")


class Lifecycle:
    """Startup and shutdown for `participant.runtime.participant.Participant`, which adds the public API."""

    def __init__(
        self,
        config: ParticipantConfig,
        program: Program,
        *,
        own_folder: OpenFolder | None,
        own_database: OpenDatabase | None,
        names_durability: bool,
        control: Control | None,
        wire: Transport | None,
        clock: Clock | None,
        folder: LocalFolder | None,
        boot_id: str,
        observer: Observer | None,
    ) -> None:
        self.config = config
        self.id: ParticipantId = config.participant_id
        self._program = program
        self._open_folder = own_folder
        self._open_database = own_database
        self._names_durability = names_durability
        self._control = control
        self._wire = wire
        self._clock = clock
        self._folder = folder
        self._boot_id = boot_id
        self._own_loop: OwnLoop | None = None
        self._observer = observer
        self._lifetime = Lifetime(self.id)
        self._events = EventStream()
        self._entered = False
        self._closed = False
        self._signalled = False
        """Whether a graceful shutdown was already attempted, so that closing does not try again."""
        self._given_up: Callable[[], bool] = lambda: False
        """Whether a signal has come, for a start that waits on a full disk."""
        self._paused = False
        """If set, agents are loaded but run no turns (``cleancut check``)."""
        self._serves = False
        """Set when `run` starts this participant, so startup need not wait for its agents."""
        self._driver: Driver | None = None
        self._second_start: DurabilityRestart | None = None
        self._rejoin: Rejoin | None = None
        self._login_watch: asyncio.Task[None] | None = None
        self._drained_restart = DrainedRestart(has_left=self._has_left, start=self._start_drained, failed=self._fail)
        self._earlier: Driver | None = None
        """The temporary driver that recovers an earlier program's log before `_driver` starts."""

    @property
    def _is_real(self) -> bool:
        return self._control is None and self._clock is None

    @property
    def _has_files_in_a_cluster(self) -> bool:
        """Whether the start writes data that other processes share or inherit, before the coordinators accept it."""
        is_alone = self._open_folder is not None and self._open_folder.alone
        return not is_alone and bool(self.config.local or self.config.log)

    @property
    def _opens_again(self) -> bool:
        """What the program has given as an object cannot be opened twice."""
        return self._wire is None and self._folder is None and isinstance(self.config.effects, str)

    async def _open(self) -> Resources:
        pair = None if self._open_folder is None else self._open_folder.connections(self.config)
        control, wire = pair or (self._control, self._wire)
        if self._open_database is not None:
            control = self._open_database.control(self.config)
        opening = partial(
            open_resources,
            self.config,
            self._program.sinks,
            control=control,
            wire=wire,
            clock=self._clock,
            folder=self._folder,
            identity=lambda: (self._earlier or self._running()).core.cluster_identity(),  # noqa: PLW0108 - made later
        )
        return await retry_startup(asyncio.sleep, opening, self._given_up)

    async def _start(self) -> None:
        folder = self._open_folder
        database = self._open_database
        if database is not None:
            from participant.runtime.lifecycle.database_mode import rejoin

            self.config = await database.open(self._given_up)
            self.id = self.config.participant_id
            self._rejoin = self._rejoin or rejoin.Rejoin(self._lifetime, self._events, self._start_again)
        elif self._is_real and self._has_files_in_a_cluster:
            from participant.runtime.lifecycle.other_release import wait_for_coordinators_release

            await wait_for_coordinators_release(self.config, self._given_up)
        if folder is not None:
            await folder.open(self.config, self._program, self._given_up)
        resources = await self._open()
        alone = folder is not None and folder.alone
        self._program.alone = alone
        if database is not None:
            await database.describe(self._program, resources.folder)
        if not self._names_durability and self._is_real and database is None:
            mode = await clusters_durability(self.config, resources, self._given_up)
            self.config = self.config if mode == self.config.durability else replace(self.config, durability=mode)
            self._program.check_durability(mode)
            if self._opens_again and not alone and resources.folder is not None and not await has_turn_log(resources):
                self._second_start = DurabilityRestart(self._restart_with_other_durability)
        if self._is_real and self._wire is None and self.config.durability == "turn":
            from participant.runtime.lifecycle.previous_program import earlier_driver, hand_over_logged_agents

            before = None if folder is None else folder.declared_before
            self._earlier = await earlier_driver(self.config, self._program, resources, before)
            if self._earlier is not None:
                await hand_over_logged_agents(self._earlier)
                self._earlier, resources = None, await self._open()
        try:
            driver = await self._start_driver(resources, self._second_start)
        except FencedError as error:
            if self._rejoin is None or not self._rejoin.is_first_start:
                raise
            await self._rejoin.retry_first_start(error)
            return
        if folder is not None:
            await folder.started(driver, wait=not self._serves)
            if driver.steps is not None:
                await driver.steps.questions.wait_checked()

    async def _start_driver(self, resources: Resources, second_start: DurabilityRestart | None = None) -> Driver:
        driver = self._driver = Driver(
            self.config,
            self._program,
            resources,
            boot_id=self._boot_id,
            lifetime=self._lifetime if self._rejoin is None else self._rejoin.new_lifetime(self.id),
            events=self._events,
            observer=self._observer,
        )
        driver.scheduler.paused = self._paused
        if self._rejoin is not None:
            self._rejoin.adopt(driver)
        driver.coordinators.other_durability = None if second_start is None else second_start.begin
        if self._is_real:
            driver.coordinators.on_drained = self._hand_over_and_return
        self._program.hooks.incarnation = lambda: driver.machine.incarnation
        driver.host_api.measure = lambda: measures(
            driver.statistics(), driver.roster.hosts, driver.scheduler, driver.steps
        )
        if self._open_database is not None and self._open_database.coordinator is not None:
            self._open_database.coordinator.add_metrics(driver.host_api.measure)
        if resources.shared_log is not None:
            from participant.runtime.lifecycle.recovery_worker import RecoveryWorkers

            await retry_startup(asyncio.sleep, RecoveryWorkers(driver, resources).begin, self._given_up)
        await driver.start(self._given_up)
        if self._rejoin is not None:
            self._rejoin.started()
        uses_postgres = self._is_real and bool(self.config.log)
        if uses_postgres and self._login_watch is None:
            self._login_watch = asyncio.create_task(self._end_if_login_stays_refused(), name="watch the login")
        return driver

    async def _end_if_login_stays_refused(self) -> None:
        from participant.runtime.lifecycle.refused_login import wait_for_lasting_refusal

        error = await wait_for_lasting_refusal(self.config.log)
        if not self._lifetime.ended.is_set():
            self._fail(error)
            async with self._leaving():
                pass  # this ends an attempt to rejoin, which would be refused too

    async def _start_again(self) -> None:
        """Reopen everything under a new id, after this worker was fenced."""
        assert self._open_database is not None, "only a worker joins again"
        await self._open_database.close()
        if (previous := self._running()).machine.session or not self._program.former_id:
            self._program.former_id = previous.id
        self._boot_id = secrets.token_hex(16) + NOTED
        await self._start()

    def _hand_over_and_return(self) -> None:
        if not self._opens_again:
            log.warning("%s is drained, but its named agents move only when it stops: effects= is no URL", self.id)
        elif not self._closed and not self._signalled:
            self._drained_restart.begin(self._running())

    def _has_left(self) -> None:
        self._lifetime.member.clear()
        if self._rejoin is not None:
            self._rejoin.has_left()

    async def _start_drained(self) -> None:
        self._boot_id = secrets.token_hex(16) + NOTED
        await self._start_driver(await self._open())

    def _leaving(self) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self._rejoin is None else self._rejoin.leaving()

    async def _restart_with_other_durability(self) -> None:
        """Replace the driver with one that uses the cluster's durability mode."""
        first = self._running()
        other = "epoch" if self.config.durability == "turn" else "turn"
        log.info("%s adopts the cluster's durability, %s", self.id, other)
        try:
            await first.close_for_restart(
                Refused("not-started", f"{self.id} has restarted with durability {other}: try again")
            )
            self._program.check_durability(other)
            self.config = replace(self.config, durability=other)
            await self._start_driver(await self._open())
        except SnapshotError as error:
            self._fail(error)

    def _fail(self, error: SnapshotError) -> None:
        self._running().end(error)
        self._lifetime.failure = error
        self._lifetime.closed = True
        self._lifetime.ended.set()
        self._events.end()

    async def _close(self, *, leave: bool = True) -> None:
        if self._second_start is not None:
            self._running().coordinators.other_durability = None
            await self._second_start.wait()
        await self._drained_restart.wait()
        driver = self._running()
        if self._closed:
            return
        self._closed = True
        try:
            if leave and not self._signalled:
                await self._shut_down_gracefully(driver)
            await driver.input.finish()
            if leave and self._open_folder is not None:
                await self._open_folder.stopped(driver)
        finally:
            await self._release()

    async def _shut_down_gracefully(self, driver: Driver) -> None:
        if self._open_folder is not None and self._open_folder.alone:
            await self._open_folder.leave(driver, LEAVE_SECONDS)
        elif not self._is_real or driver.machine.topology is None or self._lifetime.ended.is_set():
            return
        elif not (self.config.local or self.config.log):
            # Programs without local files count on the rollback, and wait for `Restored` at their next start.
            if not self._program.agentless:
                log.warning(
                    "%s has no local files, so this stop counts as a crash: call leave() first, or pass local=", self.id
                )
        else:
            try:
                await self._leave_if_registered(LEAVE_SECONDS, after_signal=False)
            except TimeoutError as error:
                log.warning("%s", error)
            except SnapshotError:
                pass  # it is the participant's end, which `Lifetime.check` raises

    async def _release(self) -> None:
        redefinition.ends(self)
        if self._login_watch is not None:
            self._login_watch.cancel()
        try:
            await self._drained_restart.wait()
            async with self._leaving():
                if self._driver is not None:
                    await self._driver.close()
        finally:
            if self._open_folder is not None:
                await self._open_folder.close()
            if self._open_database is not None:
                await self._open_database.close()

    async def _leave_if_registered(self, seconds: float, *, after_signal: bool = True) -> None:
        await self._drained_restart.wait()
        async with self._leaving():
            if self._driver is not None and self._driver.machine.session and not self._lifetime.ended.is_set():
                self._signalled = True
                driver = self._running()
                driver.heartbeats.report_shutdown()
                # A pause of the leader or a database failover can hide the coordinators for many seconds.
                patient = bool(self.config.database or self.config.log)
                await driver.departure.hand_over(
                    seconds=seconds, drain=after_signal, exits=True, last=not patient, lead_in=not after_signal
                )

    async def _terminate(self) -> None:
        try:
            await self._leave_if_registered(LEAVE_SECONDS)
        finally:
            await self._close()

    def _running(self) -> Driver:
        if self._driver is None:
            raise Refused("not-started", f"participant {self.id} has not been started: use it inside `async with`")
        return self._driver
