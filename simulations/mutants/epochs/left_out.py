"""Mutants of restores that skip input instead of replaying it. The `left-out` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.leader import rollbacks as at_leader
from coordinator.ledger.rollbacks import Rollbacks
from participant.effects import left_out
from participant.logs import later_input
from participant.runtime.execution.scheduling import cancelling

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _forgotten(patcher: Patcher) -> None:
    patcher.method(
        Rollbacks,
        "_left_out_after",
        lambda after: (
            lambda self, command: tuple(
                rule for rule in after(self, command) if rule.incarnation == command.incarnation
            )
        ),
    )


def _without_cut(patcher: Patcher) -> None:
    patcher.method(later_input, "cuts_in", lambda _: lambda *_: {})


def _without_end(patcher: Patcher) -> None:
    patcher.method(
        later_input.InputFilter,
        "rule_for",
        lambda find: lambda self, at, given: find(self, at, replace(given, taken_in=0)),
    )


def _joins_another(patcher: Patcher) -> None:
    patcher.method(
        at_leader.Rollbacks,
        "_is_in_progress",
        lambda same: lambda self, record, event: same(self, record, replace(event, leave_out=None)),
    )


def _untold(patcher: Patcher) -> None:
    patcher.method(cancelling, "why_left_out", lambda _: lambda _: "")


def _still_asks(patcher: Patcher) -> None:
    patcher.method(left_out, "orphaned_questions", lambda _: lambda *_: [])


BUGS = {
    "left-out-still-asks": ("the questions of a skipped input stay open", _still_asks),
    "left-out-comes-back": ("the next rollback replays skipped input", _forgotten),
    "earlier-input-left-out": ("a restore to an older epoch also skips the input between the two epochs", _without_cut),
    "new-input-left-out": ("input that arrives after the restore is also skipped", _without_end),
    "leaving-out-joins-a-restore": ("the request is merged into a running restore that skips nothing", _joins_another),
    "left-out-untold": ("a caller is not told that its input was skipped", _untold),
}
"""Mutant name -> (description, patch)."""
