"""Mutants of the policies that skip epochs while nothing changes."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from coordinator.leader.schedule import Schedule
from participant.machine.activity import ActivityMeter
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from protocol.control.messages import Activity
    from simulations.world.patcher import Patcher

_reported = Schedule.reported


@mutant("change-unheard", caught_by="L10", adaptive=True)
def change_unheard(patcher: Patcher) -> None:
    """The leader ignores reports of changes."""

    def reported(self: Schedule, participant: str, activity: Activity) -> None:
        _reported(self, participant, msgspec.structs.replace(activity, changed=False))

    patcher.method(Schedule, "reported", lambda _: reported)


@mutant("never-idle", caught_by="L10", adaptive=True)
def never_idle(patcher: Patcher) -> None:
    """A participant does not reset its activity counters at a cut."""
    patcher.method(ActivityMeter, "cut", lambda _: lambda self, epoch, counts: None)
