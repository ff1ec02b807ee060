"""Mutants of the three rules of a total, and of the records on which they rely. The `totals` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.runtime.lifecycle.listeners import DriverCallEnvironment
from protocol.offline.totals import shares
from protocol.offline.totals.movements import Movements

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _pending_left_out(patcher: Patcher) -> None:
    patcher.method(Movements, "_from_finished_turn", lambda _: lambda self, message: iter(()))


def _received_left_out(patcher: Patcher) -> None:
    patcher.method(shares, "_received", lambda _: lambda entries: iter(()))


def _open_turn_counts(patcher: Patcher) -> None:
    patcher.method(shares.AgentWork, "_add_requests", lambda _: lambda self, work, entries: None)


def _rejection_untold(patcher: Patcher) -> None:
    patcher.method(DriverCallEnvironment, "can_notify", lambda _: lambda self, agent: False)


def _cancelled_child_counts(patcher: Patcher) -> None:
    patcher.method(shares.AgentWork, "_add_continuation", lambda _: lambda self, continuation: None)


def _input_counts(patcher: Patcher) -> None:
    patcher.method(shares, "_is_new_input", lambda _: lambda message: False)


def _cancelled_call_counts(patcher: Patcher) -> None:
    patcher.method(Movements, "_is_cancelled", lambda _: lambda self, message: False)


def _commit_never_matters(patcher: Patcher) -> None:
    patcher.method(shares.AgentWork, "_has_committed_a_part", lambda _: lambda self, message: False)


def _commit_always_matters(patcher: Patcher) -> None:
    patcher.method(shares.AgentWork, "_has_committed_a_part", lambda _: lambda self, message: True)


BUGS: Final = {
    "total-omits-pending": ("a total leaves out the messages on their way", _pending_left_out),
    "total-omits-received": ("a total leaves out what an open workflow has received", _received_left_out),
    "total-keeps-open-turn": ("a total does not take back what an open turn has sent", _open_turn_counts),
    "total-misses-rejected-send": ("a total takes back a workflow's send that was rejected", _rejection_untold),
    "total-keeps-cancelled-child": ("a total keeps the calls of a child that will continue", _cancelled_child_counts),
    "total-counts-input": ("a total counts unhandled outside input and scheduled messages", _input_counts),
    "total-counts-cancelled-call": ("a total counts a call that is cancelled", _cancelled_call_counts),
    "total-trusts-commit": ("a total has no doubt about a handler that has committed a debit", _commit_never_matters),
    "total-doubts-every-commit": ("a total has a doubt about a commit that moves nothing", _commit_always_matters),
}
"""Mutant name -> (description, patch)."""
