"""Goals of the simulated operator (`simulations.faults.operators.operator`), and the fault kinds that create them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from coordinator.leader.events import RestoreRequested

TAKING_ONLY: Final = ("gone", "grow", "move")
"""Fault kinds that need participants which can take over other participants' agents."""
ELSEWHERE_ONLY: Final = (*TAKING_ONLY, "give-up", "go-back", "rename", "swap", "wrong-restore")
"""Fault kinds that need `Options.elsewhere` (agents can move or be renamed). They are generated separately."""


@dataclass(kw_only=True)
class Goal:
    """A change that the operator keeps requesting until it is done.

    `who` is the affected participant, `variant` a random number that picks the details, and `request` the pending
    request, which was sent at `asked_at`.
    """

    kind: str
    """``move``, ``spread``, ``swap``, ``rename``, ``give-up``, ``back``, ``oldest``, ``wrong``."""
    who: str = ""
    variant: int = 0
    request: RestoreRequested | None = None
    asked_at: int = 0
    tries: int = 0
