"""Entries of the audit, and the count of refusals that keeps their number bounded. Pure."""

from __future__ import annotations

from collections import Counter
from typing import Annotated, Final, Literal, TypeAlias, get_args

import msgspec

Kind: TypeAlias = Literal["order", "refusal", "stranger"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)

TEXT_CHARS_MAX: Final = 800
ROWS_OF_ONE_MAX: Final = 50
"""Different refusals of one caller in one tally. All strangers are one caller."""
ROWS_MAX: Final = 2_000
"""In a tally with so many, each caller gets only the one row that counts the rest."""
FURTHER: Final = "(further requests)"

_Word = Annotated[str, msgspec.Meta(max_length=80)]
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An order, or a refusal and its repetitions."""

    kind: Kind
    """``order``; ``refusal`` of somebody who has a token of this cluster; or ``stranger``, a refusal of anybody else."""
    at_ms: Annotated[int, msgspec.Meta(ge=0, lt=10**13)]
    """When it came first."""
    name: _Word = ""
    """Of the token; empty for one without a name."""
    role: _Word = ""
    """Of the token; empty for a stranger."""
    source: _Word = ""
    """The address from which it came."""
    server: _Word = ""
    """The coordinator or participant that was asked."""
    what: _Text = ""
    """Method and path, and the body of an order that has no data of users."""
    outcome: _Text = ""
    """How it ended."""
    count: Annotated[int, msgspec.Meta(ge=1, le=2**53)] = 1
    """How often it came."""


class Tally:
    """Refusals. Whoever causes many uses up only their own rows, and the rest of theirs is counted in one."""

    def __init__(self) -> None:
        self._rows: dict[tuple[object, ...], AuditEntry] = {}
        self._used: Counter[tuple[str, ...]] = Counter()

    @property
    def entries(self) -> tuple[AuditEntry, ...]:
        """All rows."""
        return tuple(self._rows.values())

    def add(self, entry: AuditEntry, *, reported: bool = False) -> None:
        """Count a refusal. One that a participant has `reported` may name anybody, so it takes that participant's rows."""
        caller = () if entry.kind == "stranger" else (entry.server,) if reported else (entry.role, entry.name)
        key: tuple[object, ...] = (
            caller,
            entry.role,
            entry.name,
            entry.source,
            entry.server,
            entry.what,
            entry.outcome,
        )
        if key not in self._rows:
            if self._used[caller] < ROWS_OF_ONE_MAX and len(self._rows) < ROWS_MAX:
                self._used[caller] += 1
            else:
                key = (caller,)
                role, name = ("", "") if reported else (entry.role, entry.name)
                entry = msgspec.structs.replace(entry, role=role, name=name, source="", what=FURTHER, outcome="refused")
        known = self._rows.get(key)
        self._rows[key] = (
            msgspec.structs.replace(known, count=min(2**53, known.count + entry.count)) if known else entry
        )
