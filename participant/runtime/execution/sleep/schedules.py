"""Finds sleeping agents whose saved schedules differ from those that their class now declares.

This runs after a start or a handover. The agents are woken in small batches, which updates their timers.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.agents.scheduling.class_schedules import are_behind
from participant.snapshots.filed import SleeperIndex, view_counts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.runtime.shared.program import Program
    from protocol.epochs.manifest import AgentSnapshot

PAUSE_NS: Final = 50_000_000
_WOKEN_AT_ONCE: Final = 50
"""With `PAUSE_NS` between batches, 1,000 agents per second. Each stays in memory until it is idle again."""
_SEARCHED_AT_ONCE: Final = 500


class OutdatedSchedules:
    """The queue of sleeping agents with outdated schedules."""

    def __init__(self, program: Program) -> None:
        self._declared = {
            kind: cls.__cleancut_schedules__ for cls in program.classes for kind in cls.__cleancut_kinds__
        }
        self.searches: deque[Iterator[str]] = deque()
        """Lazy scans that yield agent ids. They yield "" for an up-to-date agent, so that a batch's work is bounded."""

    def check(self, record: AgentSnapshot) -> None:
        """Check a newly adopted agent whose record is in memory."""
        if self._is_outdated(record.id, record.schedules):
            self.searches.append(iter((record.id,)))

    def check_files(self, new: SleeperIndex, all_: SleeperIndex) -> None:
        """Check newly adopted record files. A file is scanned only if its summary shows an outdated schedule."""
        for view in new.views:
            saved = view.file.summary().schedules
            kinds = {kind for kind, _ in view_counts(view)[0]}
            if any(self._is_outdated(kind, marks) for kind in kinds for marks in saved.get(kind, [()])):
                records = all_.records_in(view)
                self.searches.append(
                    record.id if record and self._is_outdated(record.id, record.schedules) else "" for record in records
                )

    def take(self) -> list[str]:
        """Return the next batch of agents to wake."""
        return list(islice(filter(None, islice(self._all(), _SEARCHED_AT_ONCE)), _WOKEN_AT_ONCE))

    def _all(self) -> Iterator[str]:
        while self.searches:
            if (agent := next(self.searches[0], None)) is None:
                self.searches.popleft()
            else:
                yield agent

    def _is_outdated(self, agent: str, marks: Iterable[str]) -> bool:
        declared = self._declared.get(agent.partition("/")[0])
        return declared is not None and are_behind(marks, declared)
