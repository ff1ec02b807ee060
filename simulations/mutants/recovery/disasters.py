"""Mutants of `cleancut recover`, which rebuilds the coordinators' ledger. The `fleet` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.ledger import recovery
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

WHOLE: Final = (Fault(kind="recover", at_ns=3 * SECOND, for_ns=200 * MS),)
STEPS_LOST: Final = (Fault(kind="recover", at_ns=3 * SECOND, for_ns=200 * MS, nth=2),)


@mutant("gap-unmarked", caught_by="I29", faults=STEPS_LOST, **setups.FLEET)
def gap_unmarked(patcher: Patcher) -> None:
    """`recover` does not record that the database has lost steps."""
    patcher.method(recovery, "mark_gap", lambda _: lambda state, found, at: None)


@mutant("recover-goes-back", caught_by="I31", faults=WHOLE, **setups.FLEET)
def logs_given_up(patcher: Patcher) -> None:
    """`recover` discards intact logs and rolls back."""
    patcher.method(recovery, "_is_up_to_date", lambda _: lambda state, newest, seen: False)
