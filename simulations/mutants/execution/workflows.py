"""Mutants of the messages that a workflow exchanges during its turn. The `workflows` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.calls import journal
from participant.agents.exchanges.receipts import Receipts
from participant.agents.exchanges.sends import SendMatcher

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _sent_again(patcher: Patcher) -> None:
    patcher.method(SendMatcher, "_find_equal", lambda _: lambda self, send: None)
    patcher.method(SendMatcher, "_borrow", lambda _: lambda self, send: None)


def _any_order(patcher: Patcher) -> None:
    patcher.method(Receipts, "is_owed", lambda _: lambda self, slot: False)
    patcher.method(
        Receipts, "choose", lambda choose: lambda self, *arguments, **_: choose(self, *arguments, respects_owners=False)
    )


def _timeout_forgotten(patcher: Patcher) -> None:
    patcher.method(Receipts, "has_timed_out", lambda _: lambda self, slot: False)


def _left_in_mailbox(patcher: Patcher) -> None:
    patcher.method(journal, "remove_message", lambda _: lambda host, message_id: None)


BUGS: Final = {
    "workflow-sends-again": ("a replayed workflow repeats its sends", _sent_again),
    "workflow-receives-in-any-order": ("after a rollback, a workflow takes the first message to arrive", _any_order),
    "workflow-timeout-forgotten": ("a replay takes a message that came after the timeout", _timeout_forgotten),
    "workflow-message-stays": ("log replay leaves a received message in the mailbox", _left_in_mailbox),
}
"""Mutant name -> (description, patch)."""
