"""Mutants of retries and of what a message inherits. The `batches` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("low-limit-discards", caught_by="I150", blind=False, workload="batches")
def _rejects_input(patcher: Patcher) -> None:
    """A limit that is too low rejects input that no caller awaits."""
    from participant.runtime.execution.scheduling import cancelling

    patcher.method(cancelling, "is_repairable", lambda _: lambda _error: False)


@mutant("parent-keeps-failure", caught_by="I150", blind=False, workload="batches")
def _keeps_failed_status(patcher: Patcher) -> None:
    """A retried parent replays the failure of its repaired child."""
    from participant.agents.replay.history import ReplayHistory

    patcher.method(ReplayHistory, "replace_read", lambda _: ReplayHistory.record_read)


@mutant("call-loses-priority", caught_by="I151", blind=False, workload="batches")
def _drops_priority(patcher: Patcher) -> None:
    """A call does not carry its caller's priority."""
    from participant.runtime.execution.calls import calls

    patcher.method(calls, "with_priority", lambda _: lambda headers, _priority: headers)


@mutant("label-replaces-labels", caught_by="I151", blind=False, workload="batches")
def _replaces_labels(patcher: Patcher) -> None:
    """A label that a send adds replaces the inherited ones."""
    from participant.agents.messaging import outgoing

    patcher.method(outgoing, "with_added", lambda _: lambda _inherited, added: added)


@mutant("failed-task-not-cancelled", caught_by="I96", blind=False, workload="batches")
def _ignores_cancellation(patcher: Patcher) -> None:
    """The cancellation of a task that has only dead letters does nothing."""
    from coordinator.runtime.tasks import bulk, view

    patcher.method(bulk, "_is_cancellable", lambda _: lambda remaining: remaining.has_work)
    patcher.method(view.TaskView, "has_dead_letters_to_cancel", lambda _: False)
