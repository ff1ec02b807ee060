"""Audit log entries, and the aggregation of rejected requests that bounds their number. No I/O."""

from __future__ import annotations

from collections import Counter
from typing import Annotated, Final, Literal, TypeAlias, get_args

import msgspec

Kind: TypeAlias = Literal["order", "refusal", "stranger"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)

TEXT_CHARS_MAX: Final = 800
ROWS_PER_CALLER_MAX: Final = 50
"""Maximum distinct rejections per caller in one tally. All unauthenticated callers count as one."""
ROWS_MAX: Final = 2_000
"""Once a tally has this many rows, each caller's new rejections are counted in a single overflow row."""
FURTHER: Final = "(further requests)"

_Word = Annotated[str, msgspec.Meta(max_length=80)]
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An operator command, or a rejected request and its repetitions."""

    kind: Kind
    """``order``: a command. ``refusal``: a rejected caller with a token of this cluster. ``stranger``: any other
    rejected caller.
    """
    at_ms: Annotated[int, msgspec.Meta(ge=0, lt=10**13)]
    """Time of the first occurrence."""
    name: _Word = ""
    """Name of the access token; empty for an unnamed token."""
    role: _Word = ""
    """Role of the access token; empty for an unauthenticated caller."""
    source: _Word = ""
    """The caller's address."""
    server: _Word = ""
    """The coordinator or participant that was asked."""
    what: _Text = ""
    """Method and path, plus the body of a command that contains no user data."""
    outcome: _Text = ""
    """The result of the request."""
    count: Annotated[int, msgspec.Meta(ge=1, le=2**53)] = 1
    """Number of occurrences."""


class Tally:
    """Aggregates rejected requests. Each caller has its own row quota, so a flood cannot hide other callers."""

    def __init__(self) -> None:
        self._rows: dict[tuple[object, ...], AuditEntry] = {}
        self._used: Counter[tuple[str, ...]] = Counter()

    @property
    def entries(self) -> tuple[AuditEntry, ...]:
        """All rows."""
        return tuple(self._rows.values())

    def add(self, entry: AuditEntry, *, reported: bool = False) -> None:
        """Count a rejection. One `reported` by a participant can name any caller, so it uses the reporter's quota."""
        caller: tuple[str, ...]
        if entry.kind == "stranger":
            caller = ()
        elif reported:
            caller = (entry.server,)
        else:
            caller = (entry.role, entry.name)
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
            if self._used[caller] < ROWS_PER_CALLER_MAX and len(self._rows) < ROWS_MAX:
                self._used[caller] += 1
            else:
                key = (caller,)
                role, name = ("", "") if reported else (entry.role, entry.name)
                entry = msgspec.structs.replace(entry, role=role, name=name, source="", what=FURTHER, outcome="refused")
        known = self._rows.get(key)
        self._rows[key] = (
            msgspec.structs.replace(known, count=min(2**53, known.count + entry.count)) if known else entry
        )
