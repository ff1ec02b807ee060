"""Mutants of the schedules that a class declares. The workload `rota` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.scheduling import class_schedules
from participant.runtime.execution.sleep.schedules import OutdatedSchedules
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("schedule-stays", caught_by="I61", **setups.ROTA)
def schedule_stays(patcher: Patcher) -> None:
    """A restored agent keeps the schedules of older code."""
    patcher.method(class_schedules, "is_behind", lambda behind: lambda host: host.timer_keys is None and behind(host))


@mutant("filed-schedule-stays", caught_by="I61", **setups.ROTA)
def filed_schedule_stays(patcher: Patcher) -> None:
    """Sleeping agents indexed on disk are not woken for new schedules."""
    patcher.method(OutdatedSchedules, "check_files", lambda _: lambda self, new, all_: None)
