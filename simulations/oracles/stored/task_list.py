"""I55: the list of tasks has each task once, in the state that its records give it, whatever summaries and pages do."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from protocol.envelope import OUTSIDE
from protocol.history.tasks import NO_END, TaskReader, Wanted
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
        (each.first_name or each.message.target, each.message.turn_id, each.outcome.endswith("done")): each
        for each in sorted(standing, key=lambda each: each.order)
        if each.message.origin and each.outcome != "files"
    }
    states: defaultdict[str, set[str]] = defaultdict(set)
    for each in last.values():
        answered = each.outcome in {"cancelled", "rejected"} and each.message.is_call and each.message.source != OUTSIDE
        states[each.message.origin].add("done" if answered else _STATE_OF[each.outcome])
    everything = sorted((task, min(found, key=_RANKS.index)) for task, found in states.items())
    waiting = sorted((task, "waiting") for task, found in states.items() if "waiting" in found)
    for state, expected in (("", everything), ("waiting", waiting)):
        listed, before, more = [], (NO_END, 0), True
        while more:
            wanted = Wanted(state=state, before=before, limit=1 + len(everything) // 2)
            rows, more = TaskReader(store, list_sizes, links).page(wanted)
            listed += [(each.token, each.state) for each in rows]
            before = rows[-1].place if more else before
        if sorted(listed) != expected:
            wrong = sorted(set(listed) ^ set(expected))[:4]
            raise Violation("I55", f"{len(listed)} tasks are listed, of {len(expected)}; they differ in {wrong}")
