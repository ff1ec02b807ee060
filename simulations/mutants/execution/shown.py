"""Mutants of the rules by which clients are shown only what stays true (P24). The `shown` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from participant.runtime.api.ingress.reads import Reads
from participant.runtime.execution.history import Recorder
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.execution.workflow_ends import WorkflowEnds
from participant.runtime.shared.lease import LeaseManager

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _read_ignores_log(patcher: Patcher) -> None:
    patcher.method(TurnLog, "lacks_commit_of", lambda _: lambda _self, _agent: False)


def _read_ignores_lease(patcher: Patcher) -> None:
    async def confirm(_self: LeaseManager) -> bool:
        return True

    patcher.method(LeaseManager, "confirm", lambda _: confirm)


def _status_ignores_log(patcher: Patcher) -> None:
    def make(called: Any) -> Any:  # noqa: ANN401 - the patched method
        def untracked(self: TurnLog, *record: object) -> None:
            before = dict(self._changed)
            called(self, *record)
            self._changed = before

        return untracked

    patcher.method(TurnLog, "called", make)


def _result_ignores_epoch(patcher: Patcher) -> None:
    patcher.method(Reads, "_describe", lambda _: Reads.answer)


def _result_counts_at_cut(patcher: Patcher) -> None:
    def make(cut: Any) -> Any:  # noqa: ANN401 - the patched method
        def cut_and_commit(self: WorkflowEnds, epoch: int) -> None:
            cut(self, epoch)
            self.committed(epoch)

        return cut_and_commit

    patcher.method(WorkflowEnds, "cut", make)


def _list_shows_pending_end(patcher: Patcher) -> None:
    patcher.method(Recorder, "_ending", lambda _: lambda _self, _task="": iter(()))


BUGS: Final[dict[str, tuple[str, Callable[[Patcher], None]]]] = {
    "read-ignores-log": ("a read shows a commit that the turn log lacks", _read_ignores_log),
    "read-ignores-lease": ("a host that was replaced still answers reads", _read_ignores_lease),
    "status-ignores-log": ("a read shows a workflow's status that the turn log lacks", _status_ignores_log),
    "result-ignores-epoch": ("a read shows a workflow's result that no epoch has", _result_ignores_epoch),
    "result-counts-at-cut": ("a workflow's result is shown before its epoch commits", _result_counts_at_cut),
    "list-shows-pending-end": ("a workflow is listed as done before its end is durable", _list_shows_pending_end),
}
"""Name -> description and patch."""
