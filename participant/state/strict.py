"""How ``strict=True`` reports a program's mistakes: with an error in a turn, and with an alert outside of one."""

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
    """A participant's enabled checks, and the mistakes that they have found when there was no turn to fail."""

    def __init__(self, *, strict: bool) -> None:
        self.strict = strict
        self.enabled = checks.enabled(strict=strict)
        self.found: dict[tuple[str, str], str] = {}
        """Descriptions, by kind of agent and by check. So the program bounds their number, and not its agents."""

    def report(self, agent_or_kind: str, check: str, description: str) -> None:
        """Under ``strict``, raise an alert. It lasts until the process ends, since the remedy is other code."""
        if self.strict:
            self.found.setdefault((agent_or_kind.partition("/")[0], check), description)


NOT_STRICT: Final = Mistakes(strict=False)
