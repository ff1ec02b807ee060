"""Reads a task's finished turns and their totals from the stored turn history, for the leader's task status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from coordinator.runtime.tasks.aftermath import (
    deleted_timers,
    effects_in,
    failures_in,
    matters_to_cancellation,
)
from coordinator.runtime.tasks.members import Coordinator, ask_members
from protocol.control.operator_requests import ReadRecords
from protocol.control.tasks import CANCELLED, DeletedTimer, TaskEffect, TaskFailure, TaskUsage
from protocol.errors import SnapshotError, describe
from protocol.history.reader import HistoryReader
from protocol.history.summaries import FAILED
from protocol.history.totals import FAILURES, Totals, message_key
from protocol.limits import TASK_ITEMS_SHOWN_MAX
from protocol.offline.history import Lookup
from protocol.storage.listing import list_sizes
from protocol.task_counts import TaskCounts

if TYPE_CHECKING:
    from protocol.ports import ObjectStore

_READ_SECONDS: Final = 20.0
_EXAMINED_MAX: Final = 20_000
"""The records that one status holds in memory to describe failures or a cancellation."""


class Recorded(msgspec.Struct, kw_only=True):
    """The history of a task, without what rollbacks have undone. It is empty if the cluster keeps none."""

    turns: int = 0
    state: str = ""
    substates: set[str] = set()
    """Those of its finished messages."""
    roots: list[str] = []
    """The targets of its messages for which `starts_task` holds."""
    labels: dict[str, str] = {}
    kinds: dict[str, TaskCounts] = {}
    usage: TaskUsage = msgspec.field(default_factory=TaskUsage)
    began_ms: float = 0.0
    ended_ms: float = 0.0
    last_epoch: int | None = None
    """The newest epoch that lacks one of its turns; None if that is not known."""
    local: bool = False
    """It is one input, whose turns so far have sent nothing, called nobody and set no timer."""
    failures: list[TaskFailure] = []
    effects: list[TaskEffect] = []
    """This and the timers are read only after a cancellation."""
    deleted_timers: list[DeletedTimer] = []
    pending_timers: list[DeletedTimer] = []
    unanswered: list[str] = []


async def read_recorded(coordinator: Coordinator, store: ObjectStore, token: str) -> Recorded:
    """Read a task's records from the members and from the store."""
    ledger = coordinator.leader.ledger
    if not ledger.policy.keep_history_ns:
        return Recorded()
    control = ledger.state.tasks.get(token)
    is_cancelled = control is not None and control.mode == CANCELLED
    # The members come first, or a record that is uploaded in between would be missed in both places.
    answers = await ask_members(coordinator, ReadRecords(origin=token, finished_only=not is_cancelled), dict[str, Any])
    lookup = Lookup(store, list_sizes, ledger.lineage.ancestry.links())

    def read() -> Recorded:
        for report in answers.reports:
            lookup.take(report)
        totals, missing = lookup.totals(token)
        recorded = _summarize(lookup, totals, [f"{source.participant}: {source.why}" for source in missing])
        if totals.state == FAILED:
            has_members = bool(answers.reports) and not answers.unanswered
            recorded.failures = _read_failures(lookup, token, totals, has_members=has_members)
        if is_cancelled or totals.state == CANCELLED:
            _add_cancellation(recorded, lookup, token)
        return recorded

    try:
        recorded = await coordinator.in_thread(read, _READ_SECONDS)
    except (SnapshotError, TimeoutError) as error:
        recorded = Recorded(unanswered=[f"the history cannot be read: {describe(error)}"])
    recorded.unanswered += answers.unanswered
    return recorded


def _read_failures(lookup: Lookup, token: str, totals: Totals, *, has_members: bool) -> list[TaskFailure]:
    # Members report the failures that they still hold, which is cheaper and more recent.
    outcomes = ("dropped", "rejected") if has_members else FAILURES
    failed = set([key for key, row in totals.latest.items() if row.outcome in outcomes][:TASK_ITEMS_SHOWN_MAX])
    if not failed:
        return []
    reader = HistoryReader(*lookup.source, lookup.unstored)
    turns = reader.matching(token, lambda turn: turn.outcome in FAILURES and message_key(turn) in failed, _EXAMINED_MAX)
    return failures_in([turn for turn in turns if not reader.line.undone(turn)])


def _add_cancellation(recorded: Recorded, lookup: Lookup, token: str) -> None:
    reader = HistoryReader(*lookup.source, [turn for turn in lookup.unstored if turn.outcome != "open"])
    turns = reader.matching(token, matters_to_cancellation, _EXAMINED_MAX)
    if len(turns) >= _EXAMINED_MAX:
        recorded.unanswered.append(f"effects are from the last {_EXAMINED_MAX:,} turns; `cleancut task show` has all")
    # A rollback takes back outputs and timers, but no step.
    turns = [replace(turn, outputs=[]) if reader.line.undone(turn) else turn for turn in turns]
    recorded.effects = effects_in([*(turn for turn in lookup.unstored if turn.outcome == "open"), *turns])
    current = [turn for turn in turns if not reader.line.undone(turn)]
    recorded.deleted_timers, recorded.pending_timers = deleted_timers(current, token)


def _summarize(lookup: Lookup, totals: Totals, unanswered: list[str]) -> Recorded:
    if not totals.turns:
        return Recorded(labels=totals.labels, unanswered=unanswered)  # from the notes of its open turn
    return Recorded(
        turns=totals.turns,
        state=totals.state or "",
        substates=totals.substates,
        roots=totals.roots,
        labels=totals.labels,
        kinds=totals.counts_by_kind(),
        usage=TaskUsage(totals.usage.input_tokens, totals.usage.output_tokens, totals.usage.cost),
        began_ms=totals.began_ms,
        ended_ms=totals.ended_ms,
        last_epoch=None if lookup.truncated else totals.last_epoch,
        local=totals.local and not lookup.truncated,
        unanswered=unanswered,
    )
