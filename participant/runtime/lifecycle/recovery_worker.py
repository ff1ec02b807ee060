"""Recovers lost participants whose log is in a database, on the leader's `StandIn` command.

A recovery worker is a second driver in this process, with the lost participant's id and log. It starts as that
participant's next process would, and shuts down gracefully as soon as it is a member. It runs no turn and writes to no
sink: messages, open steps and outputs move with their agents to the next host.

It needs no application code: agents that its host's classes cannot read are carried as bytes
(`participant.agents.persistence.carried`). The classes are tried first, because they can also replay turns whose
initial state was too large to log.

If it dies with its host, it is recovered like any other lost participant (`coordinator.leader.recovery_workers`).
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant.runtime.lifecycle.driver import Driver
from participant.runtime.lifecycle.unbegun_log import begin_log
from participant.runtime.persistence.disk.processes import NOTED
from participant.runtime.persistence.epochs.initial_state import BEGINNING_NAME, InitialState
from participant.runtime.shared.event_stream import EventStream
from participant.runtime.shared.lifetime import Lifetime
from participant.runtime.shared.resources import Resources, open_resources
from participant.state.encoding.serializers import allow_own_pickle
from protocol.control.messages import NewMember, StandIn, StandInFailed
from protocol.errors import ConfigError, RecoveryError, SnapshotError
from protocol.limits import REASON_CHARS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from participant.config import ParticipantConfig
    from participant.machine.outbox import Receipt
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.runtime.shared.observer import Observer
    from participant.runtime.shared.program import Program
    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken

log = logging.getLogger("cleancut.participant")


class RecoveryWorkers:
    """The recovery workers of one host. They stop with its driver."""

    def __init__(self, host: Driver, resources: Resources) -> None:
        self._host = host
        self._resources = resources
        self._running: set[tuple[str, int]] = set()

    async def begin(self) -> None:
        """Accept recovery commands, and save the initial state needed to recover this host. Call before it starts."""
        host = self._host
        folder = self._resources.shared_log
        assert folder is not None, "the log is shared"
        host.coordinators.on_recovery_command = self._on_command
        await asyncio.to_thread(folder.replace, BEGINNING_NAME, host.restorer.beginning.encode())

    def _on_command(self, command: StandIn) -> None:
        if (command.participant, command.lost) not in self._running:
            self._running.add((command.participant, command.lost))
            name = f"stand in for {command.participant}"
            self._host.tasks.spawn(self._execute(command), name=name, context=contextvars.Context())

    async def _execute(self, command: StandIn) -> None:
        host = self._host
        log.warning("%s is recovering the agents of lost participant %s from its log", host.id, command.participant)
        try:
            await self._recover(command)
        except SnapshotError as error:
            log.error("%s cannot recover %s: %s", host.id, command.participant, error)  # noqa: TRY400 - it says it all
            host.control.send(
                StandInFailed(
                    session=command.session,
                    participant=command.participant,
                    lost=command.lost,
                    cause=str(error)[:REASON_CHARS_MAX],
                    final=isinstance(error, ConfigError | RecoveryError),
                    unfit=isinstance(error, RecoveryError),
                )
            )
        else:
            log.warning("%s has handed over the agents of %s", host.id, command.participant)
        finally:
            self._running.discard((command.participant, command.lost))

    async def _recover(self, command: StandIn) -> None:
        try:
            await self.run(command)
        except RecoveryError as error:
            log.warning(
                "%s moves the agents of %s without decoding them: %s", self._host.id, command.participant, error
            )
            await self.run(command, use_classes=False)

    async def run(self, command: StandIn, *, use_classes: bool = True) -> None:
        """Open the lost participant's resources and recover it. The simulator substitutes its own resources."""
        host = self._host
        if host.config.allow_cloudpickle and not self._resources.keys.covers(command.participant):
            raise ConfigError("allow_cloudpickle", "its log may have pickles, and it has another key")
        effects = host.config.effects
        borrowed: Any = effects if isinstance(effects, str) else _BorrowedLedger(effects)
        config = replace(host.config, id=command.participant, targets=command.targets, effects=borrowed)
        program = host.program.for_recovery_worker(host.id, command.agents, command.hosts, use_classes=use_classes)
        # A log migrated from a disk has no saved initial state. As in a restart, the program's own is the default.
        _load_initial_state(host.restorer.beginning, config, program, self._resources)
        await run_recovery_worker(
            command,
            config,
            program,
            await open_resources(config, (), identity=host.core.cluster_identity, beside=self._resources),
            boot_id=secrets.token_hex(16) + NOTED,
        )


async def run_recovery_worker(
    command: StandIn,
    config: ParticipantConfig,
    program: Program,
    resources: Resources,
    *,
    boot_id: str,
    observer: Observer | None = None,
) -> None:
    """Act as the lost participant until its agents are handed over, then close the resources.

    Raises:
        ConfigError: Its log is not in this database.
        SnapshotError: Any error that can stop a participant or prevent its start.
    """
    assert resources.folder is not None, "the log is shared"
    close: Callable[[], Awaitable[None]] = partial(asyncio.to_thread, resources.folder.close)
    try:
        await _restore_initial_state(command, config, program, resources)
        held = replace(resources, sinks=tuple(_HeldSink(sink.name) for sink in program.sinks))
        lifetime = Lifetime(config.id)
        driver = Driver(
            config, program, held, boot_id=boot_id, lifetime=lifetime, events=EventStream(), observer=observer
        )
        close = driver.close
        driver.scheduler.paused = True
        if isinstance(command.new, NewMember):
            driver.membership.before_replay = partial(_initialize_log, driver, resources.folder, command.new)
        await driver.start(given_up=lambda: True)  # another host may reach the database
        await driver.departure.hand_over_without_running()
        lifetime.check()
    finally:
        await close()


async def _restore_initial_state(
    command: StandIn, config: ParticipantConfig, program: Program, resources: Resources
) -> None:
    """Check that the log is the lost session's, and give the declared agents the state that they began with there."""
    folder = cast("DatabaseFolder", resources.folder)
    folder.session_max = max(command.lost + bool(command.new), command.newest)
    data = await asyncio.to_thread(folder.get, BEGINNING_NAME)
    if data is None:
        raise ConfigError("log", f"this database, or its schema, has no log of {command.participant}")
    await asyncio.to_thread(folder.highest)
    _load_initial_state(InitialState.decode(data), config, program, resources)


def _load_initial_state(
    beginning: InitialState, config: ParticipantConfig, program: Program, resources: Resources
) -> None:
    allowed = allow_own_pickle() if config.allow_cloudpickle else None
    for host in program.roster.declared:
        if host.id in beginning.snapshots:
            beginning.load(host, now=resources.clock.now(), allowed=allowed)


async def _initialize_log(driver: Driver, folder: LocalFolder, new: NewMember) -> None:
    assert driver.log is not None, "it is in the folder"
    if driver.input.log is not None:
        await begin_log(folder, driver.log.turns, driver.input.log, new, driver.config.cluster)


class _HeldSink:
    """A sink that never accepts outputs, so they stay with their agents."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def open(self, writer: FencingToken) -> None:
        pass

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """Never returns."""
        del writer, outputs
        never: asyncio.Future[list[Receipt]] = asyncio.get_running_loop().create_future()
        return await never

    async def raise_fence(self, incarnation: int) -> None:
        pass

    async def close(self) -> None:
        pass


class _BorrowedLedger:
    """An effect ledger that the program has given to the host as an object. It stays open."""

    def __init__(self, backend: object) -> None:
        self._backend = backend

    def __getattr__(self, name: str) -> object:
        return getattr(self._backend, name)

    async def aclose(self) -> None:
        pass
