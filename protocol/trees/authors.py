"""Decides which agent has changed a path in a shared folder, if the code of several ran at the time. No I/O.

Time alone cannot tell, so the agent with the strongest `Evidence` is the author. If two have the same, the path is
*contested*: an undo at either agent reports it as a conflict.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from protocol.trees.merge import parents


class Evidence(IntEnum):
    """Why an agent may have changed a path."""

    NONE = 0
    WAS_RUNNING = 1
    STARTED_A_PROGRAM = 2
    WROTE_THE_PATH = 3


class Authorship(NamedTuple):
    """The changed paths that are not certainly one agent's own."""

    foreign: set[bytes]
    contested: set[bytes]


class Activity:
    """What one agent's code is doing in a folder."""

    def __init__(self) -> None:
        self.running_since: int | None = None
        """The time of its last save, or None while none of its code runs."""
        self.has_program = False
        self.written: set[bytes] = set()
        """The paths that it has opened for writing, renamed or removed."""
        self.rivals: dict[bytes, Evidence] = {}
        """The strongest evidence of other agents, for the paths that have changed since this one's last save."""

    def evidence(self, path: bytes) -> Evidence:
        """The evidence that this agent has changed a path while its code ran."""
        if not self.written.isdisjoint([path, *parents(path)]):
            return Evidence.WROTE_THE_PATH
        return Evidence.STARTED_A_PROGRAM if self.has_program else Evidence.WAS_RUNNING

    def add_rival(self, rival: Activity, paths: Iterable[bytes]) -> None:
        """Record that these paths have changed while another agent's code ran."""
        for path in paths:
            self.rivals[path] = max(self.rivals.get(path, Evidence.NONE), rival.evidence(path))

    def authorship(self, changed: Iterable[bytes]) -> Authorship:
        """Decide for the paths that have changed since this agent's last save."""
        result = Authorship(set(), set())
        for path in self.rivals.keys() & changed:
            if self.rivals[path] > self.evidence(path):
                result.foreign.add(path)
            elif self.rivals[path] == self.evidence(path):
                result.contested.add(path)
        return result

    def tools_ended(self) -> None:
        """Forget the evidence for changes that are saved now."""
        self.has_program = False
        self.written.clear()
