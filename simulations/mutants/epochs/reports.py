"""Mutants of how the leader batches participants' snapshot reports into the ledger.

Reports normally wait for the seal, the ledger entry that fixes an epoch's manifest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import coordinator.leader.reports
from coordinator.leader.epochs import Epochs
from coordinator.ledger.epochs import Epochs as LedgerEpochs
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

_report = LedgerEpochs._report  # noqa: SLF001 - the method that gets the bug


@mutant("reports-wait-for-ever", caught_by="P4")
def wait_for_ever(patcher: Patcher) -> None:
    """Reports wait for the seal without a time limit."""
    patcher.method(coordinator.leader.reports, "REPORT_WAIT_NS", lambda limit: limit * 10**6)


@mutant("abort-overtakes-reports", caught_by="P4", faults=("abort", "slow", "store-slow"), world=setups.SMALL)
def lost_in_abort(patcher: Patcher) -> None:
    """An abort overtakes the reports that wait."""
    patcher.method(Epochs, "_propose_all_reports", lambda _: lambda self: None)


@mutant("seal-drops-reports", caught_by="I8")
def dropped_by_seal(patcher: Patcher) -> None:
    """The ledger does not keep the reports of a seal."""
    patcher.method(
        LedgerEpochs,
        "_report",
        lambda _: (
            lambda self, report, command: (
                {"epoch": report.epoch, "participant": report.participant, "outcome": "accepted"}
                if command.kind == "seal"
                else _report(self, report, command)
            )
        ),
    )
