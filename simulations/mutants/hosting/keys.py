"""Mutants of the table of idempotency keys. The `keys` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.runtime.persistence.epochs.key_upkeep import KeyUpkeep
from participant.snapshots.keys.compaction import _Scan
from participant.snapshots.keys.table import KeyTable
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("keys-stay-behind", caught_by="I83", blind=False, workload="keys")
def keys_stay_behind(patcher: Patcher) -> None:
    """Agents arrive without their idempotency keys."""
    patcher.method(KeyTable, "adopt", lambda _: lambda _self, _arrived: None)


@mutant("keys-expire-early", caught_by="I83", blind=False, workload="keys")
def keys_expire_early(patcher: Patcher) -> None:
    """Idempotency keys expire before their lifetime ends."""
    patcher.method(KeyUpkeep, "_cutoff", lambda cutoff: lambda self: cutoff(self) + 2)


@mutant("merge-loses-run", caught_by="I83", blind=False, workload="keys")
def merge_loses_run(patcher: Patcher) -> None:
    """Merging idempotency keys skips a run.

    A merge skips its second run.
    """
    patcher.method(_Scan, "_rows_of", lambda rows: lambda self, index: iter(()) if index == 1 else rows(self, index))
