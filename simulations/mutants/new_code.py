"""Planted bugs where new code meets a log of turns. The workload `mixed` finds them."""

# ruff: noqa: ANN401 - the patches take whatever the product passes, and reach into what they patch

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.leader.rollbacks import Rollbacks
from participant.logs.turns.states import ReplayedState
from participant.runtime.turn_log import log

if TYPE_CHECKING:
    from simulations.mutants.planted import Patcher


def migrated_first(patcher: Patcher) -> None:
    """Logged turns are applied to the state as the migration has made it."""

    def choose(original: Any) -> Any:
        def migrate_at_once(self: ReplayedState, record: Any, noted: int) -> None:
            original(self, record, noted)
            self._migrate()

        return migrate_at_once

    patcher.method(ReplayedState, "_choose", choose)


def unfit_is_damaged(patcher: Patcher) -> None:
    """A log that the code does not fit is given up."""
    patcher.method(log, "_is_of_the_code", lambda _: lambda error: False)


def code_not_awaited(patcher: Patcher) -> None:
    """The leader waits for code that fits a log no longer than for any lost host."""
    patcher.method(Rollbacks, "_code_needed", lambda _: lambda self: "")
