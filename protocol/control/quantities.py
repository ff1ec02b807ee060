"""How the total of a declared quantity reaches the coordinators. No I/O.

A declared quantity is a rule with a reserved name, which holds whenever its total can be computed. Its verdict says the
total. So it needs no message and no ledger command of its own, and it fails over as rules do.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

RULE_PREFIX: Final = "cleancut.total."
AMOUNTS: Final = ("value", "in_states", "on_the_way", "in_open_turns", "in_dead_letters")
TOTALS_KEPT_MAX: Final = 100
"""For each quantity. As many bars fit a chart of the web UI."""
_NUMBER: Final = r"(-?[0-9]+(?:\.[0-9]+)?)"
_VERDICT: Final = re.compile(
    " ".join(f"{name}={_NUMBER}" for name in AMOUNTS) + r" not_counted=([0-9]+) doubts=([0-9]+); ?(.*)"
)


class ReportedTotal(NamedTuple):
    """A quantity's total in one epoch."""

    amounts: dict[str, str]
    """Each of `AMOUNTS`, as decimal digits."""
    not_counted: int
    """The number of messages that count as nothing."""
    doubts: int
    first_doubt: str

    def __str__(self) -> str:
        # The ledger shortens a long verdict, so the only text comes last.
        amounts = " ".join(f"{name}={self.amounts[name]}" for name in AMOUNTS)
        return f"{amounts} not_counted={self.not_counted} doubts={self.doubts}; {self.first_doubt}".rstrip()


def reported_total(says: str) -> ReportedTotal | None:
    """Read the text of a verdict. Returns None if it is no whole `ReportedTotal`."""
    if (parts := _VERDICT.fullmatch(says)) is None:
        return None
    *amounts, not_counted, doubts, first_doubt = parts.groups()
    return ReportedTotal(dict(zip(AMOUNTS, amounts, strict=True)), int(not_counted), int(doubts), first_doubt)


def quantity_of(rule: str) -> str | None:
    """Return the name of the quantity that a rule stands for, or None for a user's rule."""
    return rule.removeprefix(RULE_PREFIX) if rule.startswith(RULE_PREFIX) else None
