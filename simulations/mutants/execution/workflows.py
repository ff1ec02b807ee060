"""Mutants of the messages that a workflow exchanges during its turn. The `workflows` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls import journal
from participant.agents.exchanges.receipts import Receipts
from participant.agents.exchanges.sends import SendMatcher
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("workflow-sends-again", caught_by="I140", blind=False, workload="workflows")
def _sent_again(patcher: Patcher) -> None:
    """A replayed workflow repeats its sends."""
    patcher.method(SendMatcher, "_find_equal", lambda _: lambda self, send: None)
    patcher.method(SendMatcher, "_borrow", lambda _: lambda self, send: None)


@mutant("workflow-receives-in-any-order", caught_by="I29", blind=False, workload="workflows")
def _any_order(patcher: Patcher) -> None:
    """After a rollback, a workflow takes the first message to arrive."""
    patcher.method(Receipts, "is_owed", lambda _: lambda self, slot: False)
    patcher.method(
        Receipts, "choose", lambda choose: lambda self, *arguments, **_: choose(self, *arguments, respects_owners=False)
    )


@mutant("workflow-timeout-forgotten", caught_by="I140", blind=False, workload="workflows")
def _timeout_forgotten(patcher: Patcher) -> None:
    """A replay takes a message that came after the timeout."""
    patcher.method(Receipts, "has_timed_out", lambda _: lambda self, slot: False)


@mutant("workflow-message-stays", caught_by="I17", blind=False, workload="workflows")
def _left_in_mailbox(patcher: Patcher) -> None:
    """Log replay leaves a received message in the mailbox."""
    patcher.method(journal, "remove_message", lambda _: lambda host, message_id: None)
