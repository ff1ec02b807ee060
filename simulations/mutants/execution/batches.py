"""Mutants of retries and of what a message inherits. The `batches` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _rejects_input(patcher: Patcher) -> None:
    from participant.runtime.execution.scheduling import cancelling

    patcher.method(cancelling, "is_repairable", lambda _: lambda _error: False)


def _keeps_failed_status(patcher: Patcher) -> None:
    from participant.agents.replay.history import ReplayHistory

    patcher.method(ReplayHistory, "replace_read", lambda _: ReplayHistory.record_read)


def _drops_priority(patcher: Patcher) -> None:
    from participant.runtime.execution.calls import calls

    patcher.method(calls, "with_priority", lambda _: lambda headers, _priority: headers)


def _replaces_labels(patcher: Patcher) -> None:
    from participant.agents.messaging import outgoing

    patcher.method(outgoing, "with_added", lambda _: lambda _inherited, added: added)


BUGS: Final = {
    "low-limit-discards": ("a limit that is too low rejects input that no caller awaits", _rejects_input),
    "parent-keeps-failure": ("a retried parent replays the failure of its repaired child", _keeps_failed_status),
    "call-loses-priority": ("a call does not carry its caller's priority", _drops_priority),
    "label-replaces-labels": ("a label that a send adds replaces the inherited ones", _replaces_labels),
}
