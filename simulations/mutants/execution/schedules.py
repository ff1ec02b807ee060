"""Mutants of the schedules that a class declares. The workload `rota` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.scheduling import class_schedules
from participant.runtime.execution.sleep.schedules import OutdatedSchedules

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def schedule_stays(patcher: Patcher) -> None:
    """A restored agent keeps the schedules of older code."""
    patcher.method(class_schedules, "is_behind", lambda behind: lambda host: host.timer_keys is None and behind(host))


def filed_schedule_stays(patcher: Patcher) -> None:
    """Sleeping agents indexed on disk are not woken for new schedules."""
    patcher.method(OutdatedSchedules, "check_files", lambda _: lambda self, new, all_: None)
