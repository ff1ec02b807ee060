"""Keeps the logged turns of a program that was killed, and is started with more agents.

A log of turns goes on only with the agents that wrote it. In a cluster, everybody would go back to an epoch. Here those
agents first come back alone, run no turn, and leave in order. Then the whole program starts as after a deploy.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, cast

from participant.logs.segment import CorruptLog
from participant.runtime.build import open_resources
from participant.runtime.disk.processes import NOTED
from participant.runtime.driver import Driver
from participant.runtime.event_stream import EventStream
from participant.runtime.lifetime import Lifetime
from participant.runtime.roster import Roster
from participant.runtime.turn_log.base import BASE_NAME, decode_base
from protocol.system.folder import local_root
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from participant.config import ParticipantConfig
    from participant.runtime.control.connection import Control
    from participant.runtime.program import Program
    from participant.sinks.base import Sink
    from protocol.ports import Transport


async def hand_over_logged_agents(
    config: ParticipantConfig,
    program: Program,
    before: Collection[str],
    *,
    control: Control,
    wire: Transport,
    leave: Callable[[Driver], Awaitable[None]],
) -> None:
    """See the module. Afterwards the program's agents are as it has made them.

    Args:
        config: The settings.
        program: The whole program.
        before: The agents that the killed process had declared.
        control: A connection for this purpose alone.
        wire: A transport for this purpose alone.
        leave: Lets a driver leave in order.
    """
    known = frozenset(before)
    if (
        not (known or program.hosted)
        or not known < set(program.declared)
        or not await asyncio.to_thread(_has_log, config)
    ):
        return
    earlier = copy.copy(program)
    earlier.agents = tuple(agent for agent in program.agents if agent.id in known)
    earlier.roster = Roster(host for host in program.roster.declared if host.id in known)
    sinks = tuple(cast("Sink", _KeptOpen(sink)) for sink in program.sinks)
    resources = await open_resources(
        config,
        sinks,
        control=control,
        wire=wire,
        identity=lambda: driver.core.cluster_identity(),  # noqa: PLW0108 - made below
    )
    lifetime, boot_id = Lifetime(config.id), secrets.token_hex(16) + NOTED
    driver: Driver = Driver(
        config, earlier, resources, boot_id=boot_id, lifetime=lifetime, events=EventStream(), observer=None
    )
    driver.scheduler.paused = True
    try:
        await driver.start()
        if driver.machine.resumption is not None:
            await lifetime.wait(lifetime.member)
            await leave(driver)
    finally:
        await driver.close()
    driver.restorer.forget()


def _has_log(config: ParticipantConfig) -> bool:
    # An effect ledger that the program has given as an object cannot be opened twice.
    if config.durability != "turn" or config.local is None or not isinstance(config.effects, str):
        return False
    file = local_root(Path(config.local), config.cluster) / config.id / BASE_NAME
    try:
        return not decode_base(read_large(file), str(file)).left
    except (FileNotFoundError, CorruptLog):
        return False  # the start that follows names the damage


class _KeptOpen:
    """A sink that the program still needs."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink

    def __getattr__(self, name: str) -> object:
        return getattr(self._sink, name)

    async def close(self) -> None:
        """The whole program closes it."""
