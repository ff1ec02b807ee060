"""Checks that the paged task list shows each task once, in the state that its history records imply (I55).

A task is all the turns caused by one input. Its state is the first one in `_RANKS` that any of its turns has.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from protocol.history.tasks import NO_END, TaskQuery, TaskReader
from protocol.storage.listing import list_sizes
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.history.records import Links, Turn
    from protocol.ports import ObjectStore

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
