"""How the checks report a program's mistakes: with an error in a turn, and with an alert outside of one."""

from __future__ import annotations

from typing import Final

from protocol import checks
from protocol.errors import LocalProtocolError


class StrictError(LocalProtocolError):
    """A turn has made a mistake that could lose or repeat work.

    Its message skips its remaining attempts. A retry would make the same mistake, or would get past it by replaying a
    finished step.
    """


class Mistakes:
    """The mistakes that a participant's checks have found when there was no turn to fail."""

    def __init__(self) -> None:
        self.found: dict[tuple[str, str], str] = {}
        """Descriptions, by kind of agent and by check. So the program bounds their number, and not its agents."""

    def alert(self, check: checks.Check, agent_or_kind: str, description: str) -> None:
        """Raise an alert. It lasts until the process ends, since the remedy is other code."""
        self.found.setdefault((agent_or_kind.partition("/")[0], check.name), check.describe(description))


UNREPORTED: Final = Mistakes()
"""Shared by the agents that no participant has adopted yet."""
