"""Planted bugs in restores that leave input out. The workload `left-out` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.leader import rollbacks as at_leader
from coordinator.ledger.rollbacks import Rollbacks
from participant.effects import left_out
from participant.logs import later_input
from participant.runtime.execution.turns import cancelling

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _forgotten(patcher: Patcher) -> None:
    patcher.method(
        Rollbacks,
        "_left_out_after",
        lambda after: lambda self, order: tuple(x for x in after(self, order) if x.incarnation == order.incarnation),
    )


def _without_cut(patcher: Patcher) -> None:
    patcher.method(later_input, "cuts_in", lambda _: lambda *_: {})


def _without_end(patcher: Patcher) -> None:
    patcher.method(
        later_input.Sieve, "rule_for", lambda find: lambda self, at, given: find(self, at, replace(given, taken_in=0))
    )


def _joins_another(patcher: Patcher) -> None:
    patcher.method(
        at_leader.Rollbacks,
        "_is_under_way",
        lambda same: lambda self, record, event: same(self, record, replace(event, leave_out=None)),
    )


def _untold(patcher: Patcher) -> None:
    patcher.method(cancelling, "why_left_out", lambda _: lambda _: "")


def _still_asks(patcher: Patcher) -> None:
    patcher.method(left_out, "orphaned_questions", lambda _: lambda *_: [])


BUGS = {
    "left-out-still-asks": ("the questions of an input that is left out stay open", _still_asks),
    "left-out-comes-back": ("the next rollback forgets what was left out", _forgotten),
    "earlier-input-left-out": ("a restore to an older epoch leaves out the input between the two", _without_cut),
    "new-input-left-out": ("input that comes after the restore is left out, too", _without_end),
    "leaving-out-joins-a-restore": ("the order joins a running restore that leaves nothing out", _joins_another),
    "left-out-untold": ("a caller does not hear that its input was left out", _untold),
}
"""Each has its words and its patch."""
