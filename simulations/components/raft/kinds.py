"""Named fault schedules for Raft. ``stock-*`` runs pysyncobj without our wrapper, and is expected to lose commands."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from simulations.components.raft.changes import ChangingWorld
from simulations.components.raft.world import Options

if TYPE_CHECKING:
    from collections.abc import Mapping

_LEADER_CRASH = Options()
_FAULTS = Options(link_faults=80, crashes=60, restarts=90, steps_min=2000, steps_max=5000, crash_leader_at_end=False)
_STORAGE = replace(_FAULTS, compact_entries=12, sync_errors=10)
_CHANGES = replace(
    _STORAGE, world=ChangingWorld, link_faults=400, steps_min=1000, steps_max=2500, crash_leader_at_end=True
)

KINDS: Final[Mapping[str, Options]] = {
    "stock-leader-crash": replace(_LEADER_CRASH, guarded=False),
    "stock-faults": replace(_FAULTS, guarded=False),
    "leader-crash": _LEADER_CRASH,
    "faults": _FAULTS,
    "storage": _STORAGE,
    "storage-leader-crash": replace(_STORAGE, crash_leader_at_end=True),
    "rejoin": replace(_STORAGE, wipes=True),
    "rejoin-five": replace(_STORAGE, wipes=True, size=5),
    "storage-five": replace(_STORAGE, size=5),
    "bad-minority": replace(_LEADER_CRASH, bad_minority=True),
    "bad-minority-five": replace(_LEADER_CRASH, bad_minority=True, size=5),
    "changes-from-one": replace(_CHANGES, size=1),
    "changes-from-four": replace(_CHANGES, size=4, voters_min=3),
}
"""The schedule families:

* leader-crash: no faults until the leader crashes permanently.
* faults: broken links, crashes, power losses and restarts.
* storage: the same, plus frequent compaction, snapshot transfers, failing syncs and crashes inside file operations.
* rejoin: entire disks are lost, one at a time.
* bad-minority: some followers receive nothing, are partitioned or are down, and the leader must keep its term.
  Continues as leader-crash.
* changes: like storage-leader-crash, while coordinators are added and removed.
"""
