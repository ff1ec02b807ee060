"""Shared types for rules: user-defined invariants that are evaluated on committed epochs.

A verdict is ``held`` (satisfied), ``broken`` (violated) or ``unknown``.
"""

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
    """Which outputs may be released while a rule gates them."""

    through: int
    """Outputs emitted before the cut of a committed epoch up to this one may be released."""
    judged: int
    """Epochs up to this one have all their verdicts."""


def savepoint_of(rule: str) -> str:
    """Return the savepoint name for the last epoch that satisfied a rule before its latest violation."""
    return f"held-{rule}"
