"""After a start or an arrival, finds the sleeping agents whose class declares other schedules than they have."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.agents.scheduling.class_schedules import are_behind
from participant.snapshots.filed import view_counts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.runtime.shared.program import Program
    from participant.snapshots.filed import Filed
    from protocol.epochs.manifest import AgentSnapshot

PAUSE_NS: Final = 50_000_000
_WOKEN_AT_ONCE: Final = 50
"""That is 1,000 a second. Each stays in memory until it is idle again."""
_SEARCHED_AT_ONCE: Final = 500


class Behind:
    """The sleeping agents that still have to be woken for that."""

    def __init__(self, program: Program) -> None:
        self._declared = {
            kind: cls.__cleancut_schedules__ for cls in program.classes for kind in cls.__cleancut_kinds__
        }
        self.searches: deque[Iterator[str]] = deque()
        """They give "" for an agent that is up to date."""

    def note(self, record: AgentSnapshot) -> None:
        """This agent sleeps here from now on, with its record in memory."""
        if self._is_behind(record.id, record.schedules):
            self.searches.append(iter((record.id,)))

    def note_files(self, new: Filed, all_: Filed) -> None:
        """The agents of these files sleep here from now on. A file is read only if its summary gives a cause."""
        for view in new.views:
            noted, kinds = view.file.summary().schedules, {kind for kind, _ in view_counts(view)[0]}
            if any(self._is_behind(kind, marks) for kind in kinds for marks in noted.get(kind, [()])):
                records = all_.records_in(view)
                self.searches.append(
                    each.id if each and self._is_behind(each.id, each.schedules) else "" for each in records
                )

    def take(self) -> list[str]:
        """The next few."""
        return list(islice(filter(None, islice(self._all(), _SEARCHED_AT_ONCE)), _WOKEN_AT_ONCE))

    def _all(self) -> Iterator[str]:
        while self.searches:
            if (agent := next(self.searches[0], None)) is None:
                self.searches.popleft()
            else:
                yield agent

    def _is_behind(self, agent: str, marks: Iterable[str]) -> bool:
        declared = self._declared.get(agent.partition("/")[0])
        return declared is not None and are_behind(marks, declared)
