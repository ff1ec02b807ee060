"""The ids of sleeping agents in order, so that a page of them does not cost all of them."""

from __future__ import annotations

from bisect import bisect_right
from heapq import merge
from itertools import groupby
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

_CHANGED_SHARE: Final = 32
"""All are sorted anew when one of so many has changed."""


class SleeperOrder:
    """Sorts when it is first asked."""

    def __init__(self) -> None:
        self._sorted: list[str] = []
        self._changed: list[str] = []

    def changed(self, agent: str) -> None:
        """An agent has fallen asleep, or is gone."""
        if self._sorted:
            self._changed.append(agent)
            if len(self._changed) * _CHANGED_SHARE > len(self._sorted):
                self._sorted, self._changed = [], []

    def after(self, start: str, asleep: Collection[str]) -> Iterator[str]:
        """The ids behind `start`."""
        self._sorted = self._sorted or sorted(asleep)
        self._changed.sort()
        tails = (
            map(ids.__getitem__, range(bisect_right(ids, start), len(ids))) for ids in (self._sorted, self._changed)
        )
        return (agent for agent, _ in groupby(merge(*tails)) if agent in asleep)
