"""Gaps: periods in which steps may have run without any surviving effect ledger recording them (promises P7 and P14).

The component that loses the records reports the gap. `cleancut recover` and restoring an epoch from a backup open one
in the coordinators' ledger. A database, Redis and a participant's folder each report their own. A gap raises an alert
until an operator closes it by name.
"""

from __future__ import annotations

from typing import Final

import msgspec

from protocol.limits import GAPS_CLOSED_MAX


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster-wide gap stored by the coordinators."""

    name: str
    why: str
    """Human-readable cause."""
    at: int
    """Wall clock, ns, of its end."""
    holds: bool = True
    """True: an unrecorded step without a resolver is in doubt. False: it runs; resolvers are still consulted first."""


class Gaps(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The gaps that the coordinators have recorded."""

    open: Gap | None = None
    closed: tuple[str, ...] = ()
    """Names, the oldest first."""

    def with_open(self, gap: Gap) -> Gaps:
        """Return a copy with this gap open. It absorbs any gap that is already open."""
        holds = gap.holds or (self.open is not None and self.open.holds)
        return Gaps(open=msgspec.structs.replace(gap, holds=holds), closed=self.closed)

    def with_closed(self, name: str) -> Gaps:
        """Return a copy with this gap closed, after an operator has checked the affected steps."""
        closed = (*(other for other in self.closed if other != name), name)[-GAPS_CLOSED_MAX:]
        return Gaps(open=None if self.open is None or self.open.name == name else self.open, closed=closed)


NO_GAPS: Final = Gaps()
