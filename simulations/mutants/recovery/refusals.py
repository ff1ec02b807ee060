"""Planted bugs by which an operator is refused for a race that the leader can wait out."""

from __future__ import annotations

from typing import TYPE_CHECKING

import coordinator.leader.leader as leader

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def behind_seal(patcher: Patcher) -> None:
    """The operator gets the ledger's refusal of a rollback that a seal has overtaken."""
    patcher.method(leader, "OVERTAKEN", lambda codes: codes - {"sealed-open"})


def behind_join(patcher: Patcher) -> None:
    """The operator gets the ledger's refusal of a rollback that a registration or a loss has overtaken."""
    patcher.method(leader, "OVERTAKEN", lambda codes: codes - {"membership-changed"})


def trigger_impatient(patcher: Patcher) -> None:
    """A trigger gets a listed refusal, but before its condition holds."""
    patcher.method(leader.Leader, "_settles", lambda _: lambda _self: False)
