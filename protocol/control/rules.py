"""What participants and coordinators both say about users' rules."""

from __future__ import annotations

import re
from typing import Final, Literal, TypeAlias

import msgspec

RULE_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,57}")
"""Short enough for the name of its savepoint."""

VerdictState: TypeAlias = Literal["held", "broken", "unknown"]
HELD: Final = "held"
BROKEN: Final = "broken"
UNKNOWN: Final = "unknown"


class Clearance(msgspec.Struct, frozen=True, kw_only=True):
    """How far outputs may leave, while a rule holds them back."""

    through: int
    """Outputs may leave that came before the cut of a committed epoch up to this one."""
    judged: int
    """Epochs up to this one have all their verdicts."""


def savepoint_of(rule: str) -> str:
    """The name of the last epoch in which a rule has held before its newest breach."""
    return f"held-{rule}"
