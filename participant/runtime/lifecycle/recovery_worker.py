"""Stands in for lost participants whose log is in a database (`coordinator.leader.stand_ins`).

A stand-in is a second driver in this process, with the lost participant's id and log. It starts as that participant's next
process would, and leaves in order as soon as it is a member. It runs no turn and writes to no sink: messages, open steps and
outputs go with their agents to the next host.

It needs no application code: agents that its host's classes cannot read are carried as bytes
(`participant.agents.persistence.carried`). The classes are tried first, because they can also replay turns whose initial state
was too large to log.

If it dies with its host, it is a lost participant like any other, and gets a stand-in of its own.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant.runtime.execution.turn_log import unbegun
from participant.runtime.lifecycle.driver import Driver
from participant.runtime.persistence.disk.processes import NOTED
from participant.runtime.persistence.epochs.beginning import BEGINNING_NAME, Beginning
from participant.runtime.shared.event_stream import EventStream
from participant.runtime.shared.lifetime import Lifetime
from participant.runtime.shared.resources import open_resources
from participant.state.encoding.serializers import allow_own_pickle
from protocol.control.messages import NewMember, StandInFailed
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
    from participant.runtime.shared.resources import Resources
    from participant.sinks.base import SinkOutput
    from protocol.control.messages import StandIn
    from protocol.outputs.output import FencingToken

log = logging.getLogger("cleancut.participant")


class StandIns:
    """Those of one host. They end with its driver."""

    def __init__(self, host: Driver, resources: Resources) -> None:
        self._host = host
        self._resources = resources
        self._running: set[tuple[str, int]] = set()

    async def begin(self) -> None:
        """Get ready to stand in for others, and to be stood in for. Call this before the host starts."""
        host, folder = self._host, self._resources.shared_log
        assert folder is not None, "the log is shared"
        host.coordinators.stand_in = self._ordered
        await asyncio.to_thread(folder.replace, BEGINNING_NAME, host.restorer.beginning.encode())

    def _ordered(self, order: StandIn) -> None:
        if (order.participant, order.lost) not in self._running:
            self._running.add((order.participant, order.lost))
            name = f"stand in for {order.participant}"
            self._host.tasks.spawn(self._obey(order), name=name, context=contextvars.Context())

    async def _obey(self, order: StandIn) -> None:
        host = self._host
        log.warning("%s goes on from the log of %s, which is gone", host.id, order.participant)
        try:
            await self._recover(order)
        except SnapshotError as error:
            log.error("%s cannot stand in for %s: %s", host.id, order.participant, error)  # noqa: TRY400 - it says it all
            host.control.send(
                StandInFailed(
                    session=order.session,
                    participant=order.participant,
                    lost=order.lost,
                    cause=str(error)[:REASON_CHARS_MAX],
                    final=isinstance(error, ConfigError | RecoveryError),
                    unfit=isinstance(error, RecoveryError),
                )
            )
        else:
            log.warning("%s has handed over what %s had", host.id, order.participant)
        finally:
            self._running.discard((order.participant, order.lost))

    async def _recover(self, order: StandIn) -> None:
        try:
            await self.run(order)
        except RecoveryError as error:
            log.warning("%s moves the agents of %s without decoding them: %s", self._host.id, order.participant, error)
            await self.run(order, use_classes=False)

    async def run(self, order: StandIn, *, use_classes: bool = True) -> None:
        """Open what the lost participant had, and stand in. The simulator does this with its own resources."""
        host = self._host
        if host.config.allow_cloudpickle and not self._resources.keys.covers(order.participant):
            raise ConfigError("allow_cloudpickle", "its log may have pickles, and it has another key")
        effects = host.config.effects
        borrowed: Any = effects if isinstance(effects, str) else _BorrowedLedger(effects)
        config = replace(host.config, id=order.participant, targets=order.targets, effects=borrowed)
        program = host.program.standing_in(host.id, order.agents, order.hosts, use_classes=use_classes)
        # A log that was moved here from a disk has no beginning. As at a restart, the program's own counts then.
        _begin_with(host.restorer.beginning, config, program, self._resources)
        await stand_in(
            order,
            config,
            program,
            await open_resources(config, (), identity=host.core.cluster_identity, beside=self._resources),
            boot_id=secrets.token_hex(16) + NOTED,
        )


async def stand_in(
    order: StandIn,
    config: ParticipantConfig,
    program: Program,
    resources: Resources,
    *,
    boot_id: str,
    observer: Observer | None = None,
) -> None:
    """Be the lost participant until it has left in order. The resources are closed afterwards.

    Raises:
        ConfigError: Its log is not in this database.
        SnapshotError: As for the start and the life of any participant.
    """
    assert resources.folder is not None, "the log is shared"
    close: Callable[[], Awaitable[None]] = partial(asyncio.to_thread, resources.folder.close)
    try:
        await _begin_as_it_did(order, config, program, resources)
        held = replace(resources, sinks=tuple(_HeldSink(sink.name) for sink in program.sinks))
        lifetime = Lifetime(config.id)
        driver = Driver(
            config, program, held, boot_id=boot_id, lifetime=lifetime, events=EventStream(), observer=observer
        )
        close = driver.close
        driver.scheduler.paused = True
        if isinstance(order.new, NewMember):
            driver.membership.before_replay = partial(_begin_its_log, driver, resources.folder, order.new)
        await driver.start(given_up=lambda: True)  # another host may reach the database
        await driver.departure.pass_on()
        lifetime.check()
    finally:
        await close()


async def _begin_as_it_did(order: StandIn, config: ParticipantConfig, program: Program, resources: Resources) -> None:
    """Check that the log is the lost session's, and give the declared agents the state that they began with there."""
    folder = cast("DatabaseFolder", resources.folder)
    folder.session_max = max(order.lost + bool(order.new), order.newest)
    data = await asyncio.to_thread(folder.get, BEGINNING_NAME)
    if data is None:
        raise ConfigError("log", f"this database, or its schema, has no log of {order.participant}")
    await asyncio.to_thread(folder.highest)
    _begin_with(Beginning.decode(data), config, program, resources)


def _begin_with(beginning: Beginning, config: ParticipantConfig, program: Program, resources: Resources) -> None:
    allowed = allow_own_pickle() if config.allow_cloudpickle else None
    for host in program.roster.declared:
        if host.id in beginning.snapshots:
            beginning.load(host, now=resources.clock.now(), allowed=allowed)


async def _begin_its_log(driver: Driver, folder: LocalFolder, new: NewMember) -> None:
    assert driver.log is not None, "it is in the folder"
    turns, inputs = driver.log.turns, driver.input.log
    if inputs is not None and await asyncio.to_thread(unbegun.lacks_base, folder, turns, new):
        await inputs.taken_over(unbegun.life_after(new))
        position = inputs.enters_after(None, None, new.ancestry)
        await asyncio.to_thread(unbegun.write_first_base, folder, turns, new, driver.config.cluster, position)


class _HeldSink:
    """Takes nothing, so the outputs stay with their agents."""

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
