"""Warns that an agent keeps a schedule from an ``on_start`` that has been edited since it ran."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from participant.agents.persistence.code_digest import start_digest
from participant.agents.scheduling.timers import ticks
from protocol import checks
from protocol.envelope import BY_START, format_schedule
from protocol.errors import ABOUT_PROGRAM

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost

log = logging.getLogger("cleancut.participant")

_warned: Final[WeakSet[type]] = WeakSet()


def warn_if_outdated(host: AgentHost) -> None:
    """Compare each schedule's stored digest of ``on_start`` with today's. Only one agent of a class is reported."""
    cls: type = type(host.agent)
    if cls in _warned:
        return
    for _, timer in ticks(host):
        if timer.schedule is None or timer.key in host.agent.__cleancut_schedules__:
            continue
        if timer.set_by.startswith(BY_START) and timer.set_by != BY_START + start_digest(cls):
            _warned.add(cls)
            mistake = (
                f"on_start has changed, or Python has. It runs only once, so agent {host.id} keeps the schedule "
                f"{timer.key!r} as {format_schedule(timer.schedule)!r}, and others may too. To make the schedule "
                f"follow the code, declare it on the class: name = every(..., key={timer.key!r})"
            )
            log.warning("%s", mistake, extra=ABOUT_PROGRAM)
            host.state.mistakes.alert(checks.OUTDATED_SCHEDULE, host.id, mistake)
