"""Reads a task's finished turns and their totals from the stored turn history, for the leader's task status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.tasks.members import ask_members
from protocol.control.operator_requests import ReadRecords
from protocol.control.tasks import TaskCounts, TaskUsage
from protocol.errors import SnapshotError, describe
from protocol.offline.history import Lookup
from protocol.storage.listing import list_sizes

if TYPE_CHECKING:
    from coordinator.runtime.tasks.members import Coordinator
    from protocol.ports import ObjectStore

_READ_SECONDS: Final = 20.0


class Recorded(msgspec.Struct, kw_only=True):
    """The history of a task, without what rollbacks have undone. It is empty if the cluster keeps none."""

    turns: int = 0
    state: str = ""
    roots: list[str] = []
    """The targets of its messages for which `starts_task` holds."""
    labels: dict[str, str] = {}
    counts: TaskCounts = msgspec.field(default_factory=TaskCounts)
    usage: TaskUsage = msgspec.field(default_factory=TaskUsage)
    began_ms: float = 0.0
    ended_ms: float = 0.0
    last_epoch: int | None = None
    """The newest epoch that lacks one of its turns; None if that is not known."""
    local: bool = False
    """It is one input, whose turns so far have sent nothing, called nobody and set no timer."""
    unanswered: list[str] = []


async def read_recorded(coordinator: Coordinator, store: ObjectStore, token: str) -> Recorded:
    """Read a task's records from the members and from the store."""
    ledger = coordinator.leader.ledger
    if not ledger.policy.keep_history_ns:
        return Recorded()
    # The members come first, or a record that is uploaded in between would be missed in both places.
    answers = await ask_members(coordinator, ReadRecords(origin=token, finished_only=True), dict[str, Any])
    lookup = Lookup(store, list_sizes, ledger.lineage.ancestry.links())

    def read() -> Recorded:
        for report in answers.reports:
            lookup.take(report)
        return _summarize(lookup, token)

    try:
        recorded = await coordinator.in_thread(read, _READ_SECONDS)
    except (SnapshotError, TimeoutError) as error:
        recorded = Recorded(unanswered=[f"the history cannot be read: {describe(error)}"])
    recorded.unanswered += answers.unanswered
    return recorded


def _summarize(lookup: Lookup, token: str) -> Recorded:
    totals, missing = lookup.totals(token)
    unanswered = [f"{source.participant}: {source.why}" for source in missing]
    if not totals.turns:
        return Recorded(unanswered=unanswered)
    outcomes = totals.outcomes
    return Recorded(
        turns=totals.turns,
        state=totals.state or "",
        roots=totals.roots,
        labels=totals.labels,
        counts=TaskCounts(
            done=outcomes["committed"],
            cancelled=outcomes["cancelled"],
            failed=sum(outcomes[outcome] for outcome in ("dead-letter", "dropped", "rejected", "stopped")),
        ),
        usage=TaskUsage(totals.usage.input_tokens, totals.usage.output_tokens, totals.usage.cost),
        began_ms=totals.began_ms,
        ended_ms=totals.ended_ms,
        last_epoch=None if lookup.truncated else totals.last_epoch,
        local=totals.local and not lookup.truncated,
        unanswered=unanswered,
    )
