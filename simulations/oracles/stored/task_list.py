"""Checks that the paged task list shows each task once, in the state that its history records imply (I55).

A task is all the turns caused by one input. Its state is the first one in `_RANKS` that any of its turns has.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.history.compaction import CompactionJob, compact
from protocol.history.segments import SEGMENT_BYTES_MAX
from protocol.history.tasks import NO_END, TaskQuery, TaskReader
from protocol.offline.open_work import read_open_work
from protocol.storage.listing import list_sizes
from simulations.world.storage.store_view import OpenMemory
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.history.records import Links, Turn
    from protocol.ports import ObjectStore
    from simulations.cluster.cluster import SimulatedCluster

_STATE_OF: Final = {
    **dict.fromkeys(("dead-letter", "stopped", "dropped", "rejected"), "failed"),
    "waiting": "waiting",
    **dict.fromkeys(("running", "retried", "settled"), "running"),
    "cancelled": "cancelled",
    "undone": "undone",
    "committed": "done",
    "redone": "done",
}
_RANKS: Final = list(dict.fromkeys(_STATE_OF.values()))


def check_expiry(cluster: SimulatedCluster, links: Links, epoch: int, waiting: set[str]) -> None:
    """Let a copy of the whole history expire, as of an epoch at which these tasks waited. Raises `Violation`."""
    copy = OpenMemory(cluster.name)
    for key in cluster.store.now.list(HISTORY_PREFIX):
        copy.put(key, cluster.store.now.get(key, size_max=SEGMENT_BYTES_MAX))

    def listed(state: str) -> set[str]:
        rows, _ = TaskReader(copy, list_sizes, links).page(TaskQuery(state=state, limit=1 << 30))
        return {row.token for row in rows}

    open_before = listed("open")
    job = CompactionJob(now_us=1 << 62, keep_us=1, links=links, epoch=epoch)
    list(compact(copy, list_sizes, job, lambda _, number: read_open_work(cluster.store.as_written, number)))
    if lost := waiting - listed(""):
        raise Violation("I55", f"{min(lost)} waited at epoch {epoch}, and left the list when its records expired")
    if reopened := listed("open") - open_before:
        raise Violation("I55", f"{min(reopened)} had ended, and is listed as open since its records expired")


def check_task_list(store: ObjectStore, links: Links, standing: list[Turn]) -> None:
    """Compare all pages with the records that are neither undone nor forgotten. Raises `Violation`."""
    last = {
        (record.first_name or record.message.target, record.message.turn_id, record.outcome.endswith("done")): record
        for record in sorted(standing, key=lambda record: record.order)
        if record.message.origin and record.outcome != "files"
    }
    states: defaultdict[str, set[str]] = defaultdict(set)
    for record in last.values():
        answered = record.outcome in {"cancelled", "rejected"} and record.message.is_request
        states[record.message.origin].add("done" if answered else _STATE_OF[record.outcome])
    everything = sorted((task, min(turn_states, key=_RANKS.index)) for task, turn_states in states.items())
    waiting = sorted((task, "waiting") for task, turn_states in states.items() if "waiting" in turn_states)
    for state, expected in (("", everything), ("waiting", waiting)):
        listed = []
        before = (NO_END, 0)
        more = True
        while more:
            wanted = TaskQuery(state=state, before=before, limit=1 + len(everything) // 2)
            rows, more = TaskReader(store, list_sizes, links).page(wanted)
            listed += [(row.token, row.state) for row in rows]
            before = rows[-1].place if more else before
        if sorted(listed) != expected:
            wrong = sorted(set(listed) ^ set(expected))[:4]
            raise Violation("I55", f"{len(listed)} tasks are listed, of {len(expected)}; they differ in {wrong}")
