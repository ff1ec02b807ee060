"""Preserves the logged turns of a program that was killed and then restarted with different agents, kinds or targets.

A turn log can be resumed only with the declarations that wrote it. So a temporary driver restarts with those and the
current code, runs no turn, and shuts down gracefully. The real program then starts as after a normal deploy.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import secrets
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, cast

from participant.agents.hosting.host import AgentHost
from participant.agents.persistence.carried import MissingKind
from participant.logs.segment import CorruptLog
from participant.runtime.lifecycle.driver import Driver
from participant.runtime.persistence.disk.processes import NOTED
from participant.runtime.persistence.disk.turn_base import Outline, read_base
from participant.runtime.shared.event_stream import EventStream
from participant.runtime.shared.lifetime import Lifetime
from participant.runtime.shared.program import Program, make_agent
from participant.runtime.shared.roster import Roster
from protocol.errors import RecoveryError

if TYPE_CHECKING:
    from participant.config import ParticipantConfig
    from participant.runtime.shared.resources import Resources
    from participant.sinks.base import Sink

log = logging.getLogger("cleancut.participant")

_LEAVE_SECONDS: Final = 30.0
"""After this timeout the real program starts anyway. The coordinators then refuse it, and report what the log needs."""


async def earlier_driver(
    config: ParticipantConfig, program: Program, resources: Resources, declared_before: tuple[str, ...] | None
) -> Driver | None:
    """Create a driver for the program that wrote the turn log. Returns None if that is unnecessary or impossible.

    Args:
        config: The settings.
        program: The current program.
        resources: The returned driver takes ownership of these.
        declared_before: The agents that the last process had declared, for a log that does not say so; None: unknown.
    """
    # An effect ledger that the program has given as an object cannot be opened twice.
    if config.durability != "turn" or resources.folder is None or not isinstance(config.effects, str):
        return None
    try:
        base = await asyncio.to_thread(read_base, resources.folder)
    except CorruptLog:
        return None  # The regular start reports the corruption.
    current = program.outline(config.targets)
    if base is None or base.left or (base.outline is None and declared_before is None):
        return None
    before = base.outline or current._replace(declared=tuple(sorted(declared_before or ())))
    if before._replace(hosts=()) == current._replace(hosts=()) and {*before.hosts} <= {*current.hosts}:
        return None
    try:
        earlier = _previous_program(program, before, carries=resources.shared_log is not None)
    except RecoveryError as error:
        log.warning("%s cannot restart with its previous agents: %s", config.id, error)
        return None
    return Driver(
        replace(config, targets=before.targets),
        earlier,
        replace(resources, sinks=tuple(cast("Sink", _KeptOpen(sink)) for sink in resources.sinks)),
        boot_id=secrets.token_hex(16) + NOTED,
        lifetime=Lifetime(config.id),
        events=EventStream(),
        observer=None,
    )


async def hand_over_logged_agents(driver: Driver) -> None:
    """Run an `earlier_driver` until it has handed over, then close it and reset the program's agents."""
    driver.scheduler.paused = True
    try:
        await driver.start()
        if driver.machine.resumption is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(_LEAVE_SECONDS):
                    await driver.departure.hand_over_without_running()
    finally:
        await driver.close()
    driver.restorer.forget()


def _previous_program(program: Program, before: Outline, *, carries: bool) -> Program:
    """Rebuild the earlier program. A missing class raises `RecoveryError`, unless `carries` allows a placeholder."""
    hosts = {str(host.id): host for host in program.roster.declared}
    factories = {kind: cls for cls in program.classes for kind in cls.__cleancut_kinds__} | program.factories
    for agent in sorted({*before.declared} - hosts.keys()):
        kind = agent.partition("/")[0]
        if kind in factories:
            instance = make_agent(factories[kind], agent)
        elif carries:
            instance = MissingKind(agent)
        else:
            raise RecoveryError(f"this code has no class for {agent}")
        hosts[agent] = AgentHost(instance, program.registry, program.cut_clock)
    earlier = copy.copy(program)
    earlier.roster = Roster(hosts[agent] for agent in before.declared)
    earlier.agents = tuple(host.agent for host in earlier.roster.declared)
    earlier.hosted = before.hosts
    return earlier


class _KeptOpen:
    """A sink proxy that ignores `close`, because the real program still needs the sink."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink

    def __getattr__(self, name: str) -> object:
        return getattr(self._sink, name)

    async def close(self) -> None:
        """Leave the sink open."""
