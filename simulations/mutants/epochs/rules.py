"""Planted bugs in holding outputs for a rule. The workload `rules` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def restored_outputs_leave(patcher: Patcher) -> None:
    """Outputs that come from an epoch leave at once, as they do without rules."""
    from participant.machine.outbox import Outbox, OutputsRestored

    def make(step: Any) -> Any:  # noqa: ANN401 - the patched method
        def hasty(self: Any, event: Any, now: int) -> Any:  # noqa: ANN401 - as the method
            clearance, restored = self._clearance, isinstance(event, OutputsRestored)
            self._clearance = None if restored else clearance
            effects = step(self, event, now)
            self._clearance = clearance if restored else self._clearance
            return effects

        return hasty

    patcher.method(Outbox, "step", make)


def unknown_counts_as_held(patcher: Patcher) -> None:
    """A rule that raises has held."""
    from coordinator.ledger.rules import Rules

    def lenient(command: Any) -> Any:  # noqa: ANN401 - a verdict
        return replace(command, state="held") if command.state == "unknown" else command

    patcher.method(Rules, "verdict", lambda verdict: lambda self, command: verdict(self, lenient(command)))


def newcomer_not_told(patcher: Patcher) -> None:
    """Who registers with a new leader, or after a restart, is not told that a rule holds outputs."""
    from coordinator.leader.context import LeaderContext
    from protocol.control.messages import Registered

    def bare(message: Any) -> Any:  # noqa: ANN401 - any order
        return replace(message, clearance=None) if isinstance(message, Registered) else message

    patcher.method(
        LeaderContext, "send", lambda send: lambda self, session, message: send(self, session, bare(message))
    )
