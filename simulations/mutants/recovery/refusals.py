"""Mutants that reject an operator's request because of a race that the leader should wait out."""

from __future__ import annotations

from typing import TYPE_CHECKING

import coordinator.leader.leader as leader
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("restore-behind-seal", caught_by="I56", recovery=True, asks=True)
def behind_seal(patcher: Patcher) -> None:
    """A restore is rejected if an epoch is sealed concurrently."""
    patcher.method(leader, "OVERTAKEN", lambda codes: codes - {"sealed-open"})


@mutant("restore-behind-join", caught_by="I56", recovery=True, asks=True)
def behind_join(patcher: Patcher) -> None:
    """A restore is rejected if the membership changes concurrently."""
    patcher.method(leader, "OVERTAKEN", lambda codes: codes - {"membership-changed"})


@mutant("trigger-impatient", caught_by="I56", recovery=True, asks=True)
def trigger_impatient(patcher: Patcher) -> None:
    """An epoch trigger is rejected instead of waiting for a join or rollback."""
    patcher.method(leader.Leader, "_settles", lambda _: lambda _self: False)
