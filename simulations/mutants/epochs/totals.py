"""Mutants of the three rules of a total, and of the records on which they rely. The `totals` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.runtime.lifecycle.listeners import DriverCallEnvironment
from protocol.offline.totals import shares
from protocol.offline.totals.movements import Movements
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("total-omits-pending", caught_by="I180", blind=False, workload="totals")
def _pending_left_out(patcher: Patcher) -> None:
    """A total leaves out the messages on their way."""
    patcher.method(Movements, "_from_finished_turn", lambda _: lambda self, message: iter(()))


@mutant("total-omits-received", caught_by="I180", blind=False, workload="totals")
def _received_left_out(patcher: Patcher) -> None:
    """A total leaves out what an open workflow has received."""
    patcher.method(shares, "_received", lambda _: lambda entries: iter(()))


@mutant("total-keeps-open-turn", caught_by="I180", blind=False, workload="totals")
def _open_turn_counts(patcher: Patcher) -> None:
    """A total does not take back what an open turn has sent."""
    patcher.method(shares.AgentWork, "_add_requests", lambda _: lambda self, work, entries: None)


@mutant("total-misses-rejected-send", caught_by="I180", blind=False, workload="totals")
def _rejection_untold(patcher: Patcher) -> None:
    """A total takes back a workflow's send that was rejected."""
    patcher.method(DriverCallEnvironment, "can_notify", lambda _: lambda self, agent: False)


@mutant("total-keeps-cancelled-child", caught_by="I180", blind=False, workload="totals")
def _cancelled_child_counts(patcher: Patcher) -> None:
    """A total keeps the calls of a child that will continue."""
    patcher.method(shares.AgentWork, "_add_continuation", lambda _: lambda self, continuation: None)


@mutant("total-counts-input", caught_by="I180", blind=False, workload="totals")
def _input_counts(patcher: Patcher) -> None:
    """A total counts unhandled outside input and scheduled messages."""
    patcher.method(shares, "_is_new_input", lambda _: lambda message: False)


@mutant("total-counts-cancelled-call", caught_by="I180", blind=False, workload="totals")
def _cancelled_call_counts(patcher: Patcher) -> None:
    """A total counts a call that is cancelled."""
    patcher.method(Movements, "_is_cancelled", lambda _: lambda self, message: False)


@mutant("total-trusts-commit", caught_by="I180", blind=False, workload="totals")
def _commit_never_matters(patcher: Patcher) -> None:
    """A total has no doubt about a handler that has committed a debit."""
    patcher.method(shares.AgentWork, "_has_committed_a_part", lambda _: lambda self, message: False)


@mutant("total-doubts-every-commit", caught_by="I180", blind=False, workload="totals")
def _commit_always_matters(patcher: Patcher) -> None:
    """A total has a doubt about a commit that moves nothing."""
    patcher.method(shares.AgentWork, "_has_committed_a_part", lambda _: lambda self, message: True)
