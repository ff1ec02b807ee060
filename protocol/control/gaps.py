"""A gap: a time in which steps may have been done that no effect ledger knows of (P7, P14).

Whoever makes the loss marks it. `cleancut recover` and the restore of a backup's epoch open a gap in the coordinators' ledger. A
database, Redis and a participant's folder name their own. Each is an alert until an operator closes it by its name.
"""

from __future__ import annotations

from typing import Final

import msgspec

from protocol.limits import GAPS_CLOSED_MAX


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """The one that the coordinators keep. It concerns all participants."""

    name: str
    why: str
    """In words."""
    at: int
    """Wall clock, ns, of its end."""
    holds: bool = True
    """An unknown step without a resolver is in doubt. False: it is done, and only resolvers are asked first."""


class Gaps(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the coordinators know of gaps."""

    open: Gap | None = None
    closed: tuple[str, ...] = ()
    """Names, the oldest first."""

    def with_open(self, gap: Gap) -> Gaps:
        """After another loss. Its gap stands for an earlier one, too."""
        holds = gap.holds or (self.open is not None and self.open.holds)
        return Gaps(open=msgspec.structs.replace(gap, holds=holds), closed=self.closed)

    def with_closed(self, name: str) -> Gaps:
        """After an operator has checked the steps of that time."""
        closed = (*(each for each in self.closed if each != name), name)[-GAPS_CLOSED_MAX:]
        return Gaps(open=None if self.open is None or self.open.name == name else self.open, closed=closed)


NO_GAPS: Final = Gaps()
