"""Mutants of restores that skip input instead of replaying it. The `left-out` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.leader import rollbacks as at_leader
from coordinator.ledger.rollbacks import Rollbacks
from participant.effects import left_out
from participant.logs import later_input
from participant.runtime.execution.scheduling import cancelling
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("left-out-comes-back", caught_by="I70", blind=False, workload="left-out")
def _forgotten(patcher: Patcher) -> None:
    """The next rollback replays skipped input."""
    patcher.method(
        Rollbacks,
        "_left_out_after",
        lambda after: (
            lambda self, command: tuple(
                rule for rule in after(self, command) if rule.incarnation == command.incarnation
            )
        ),
    )


@mutant("earlier-input-left-out", caught_by="I70", blind=False, workload="left-out")
def _without_cut(patcher: Patcher) -> None:
    """A restore to an older epoch also skips the input between the two epochs."""
    patcher.method(later_input, "cuts_in", lambda _: lambda *_: {})


@mutant("new-input-left-out", caught_by="I70", blind=False, workload="left-out")
def _without_end(patcher: Patcher) -> None:
    """Input that arrives after the restore is also skipped."""
    patcher.method(
        later_input.InputFilter,
        "rule_for",
        lambda find: lambda self, at, given: find(self, at, replace(given, taken_in=0)),
    )


@mutant("leaving-out-joins-a-restore", caught_by="I70", blind=False, workload="left-out")
def _joins_another(patcher: Patcher) -> None:
    """The request is merged into a running restore that skips nothing."""
    patcher.method(
        at_leader.Rollbacks,
        "_is_in_progress",
        lambda same: lambda self, record, event: same(self, record, replace(event, leave_out=None)),
    )


@mutant("left-out-untold", caught_by="I70", blind=False, workload="left-out")
def _untold(patcher: Patcher) -> None:
    """A caller is not told that its input was skipped."""
    patcher.method(cancelling, "why_left_out", lambda _: lambda _: "")


@mutant("left-out-still-asks", caught_by="I70", blind=False, workload="left-out")
def _still_asks(patcher: Patcher) -> None:
    """The questions of a skipped input stay open."""
    patcher.method(left_out, "orphaned_questions", lambda _: lambda *_: [])
