"""Keeps a process from writing to a database while workers of an earlier release still use it.

The first write raises the format number in the cluster's row, which ends every process of an earlier release. So a
lower number means that the lease and the seats in the database belong to such processes.

Rules:
    * Workers that shut down gracefully leave neither lease nor seat. Then nobody waits.
    * Killed workers leave both. They count as gone once the server considers them expired, and they have not changed
      for `QUIET_POLLS` polls. Expiry alone is not enough: the rows of live workers expire during a database outage.
    * The number is raised only if the rows are still as they were seen. A worker that starts at that moment either
      prevents it, or is refused before it has agents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.data_format import DATA_FORMAT
from protocol.limits import LEAD_BEAT_NS, LEAD_NS, SEAT_NS
from protocol.postgres.cluster import SEAT_IS_FRESH

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

# ruff: noqa: S608 - statements are made of constants

POLL_SECONDS: Final = LEAD_BEAT_NS / 1e9
QUIET_POLLS: Final = SEAT_NS // LEAD_BEAT_NS
"""A live worker renews its seat within this many polls."""
_SEATS: Final = "ARRAY(SELECT id || ' ' || extract(epoch FROM seen) FROM cleancut_seats ORDER BY id)"
READ_TRACES: Final = f"""
SELECT format, holder, beat, {_SEATS}, (holder <> '' AND renewed > now() - interval '{LEAD_NS / 1e9} s')
  OR EXISTS (SELECT FROM cleancut_seats WHERE {SEAT_IS_FRESH})
FROM cleancut_cluster"""
RAISE_FORMAT: Final = f"""
UPDATE cleancut_cluster SET format = {DATA_FORMAT}
WHERE format < {DATA_FORMAT} AND beat = %(beat)s AND {_SEATS} = %(seats)s::text[] RETURNING one"""


class Traces(NamedTuple):
    """What the database shows of its workers."""

    format: int
    holder: str
    beat: int
    seats: list[str]
    """Each is the name of a process, and when it renewed the seat."""
    is_fresh: bool
    """By the server's clock, the lease or a seat has not expired."""

    @property
    def workers(self) -> list[str]:
        """The ids of the workers, sorted."""
        processes = {self.holder, *(seat.rpartition(" ")[0] for seat in self.seats)} - {""}
        return sorted({process.rpartition(".")[0] for process in processes})


class EarlierRelease:
    """Decides from consecutive polls whether the workers of an earlier release are gone. No I/O, except in `lock_out`.

    Attributes:
        is_alive: One of them has written since the first poll.
    """

    def __init__(self) -> None:
        self._last: Traces | None = None
        self._quiet_polls = 0
        self.is_alive = False

    def has_stopped(self, traces: Traces) -> bool:
        """Take the result of the next poll, and return whether no such worker runs."""
        last = self._last
        self._last = traces
        if last is not None and (last.beat, last.seats) != (traces.beat, traces.seats):
            self.is_alive = True
            self._quiet_polls = 0
        elif last is not None:
            self._quiet_polls += 1
        if not traces.workers:
            return True
        return not traces.is_fresh and self._quiet_polls >= QUIET_POLLS

    def lock_out(self, pool: Pool) -> str:
        """Poll once, and raise the format if that harms nobody. Blocks, and raises `StoreError`.

        Returns:
            Why this process must not write yet, or "" if it may.
        """
        rows = pool.run(READ_TRACES)
        if not rows or (traces := Traces(*rows[0])).format >= DATA_FORMAT:
            return ""
        if self.has_stopped(traces) and pool.run(RAISE_FORMAT, beat=traces.beat, seats=traces.seats):
            return ""
        return (
            f"workers of an earlier release of Cleancut use {pool.where} ({', '.join(traces.workers[:5])}): "
            f"they have data format {traces.format}, and this version has {DATA_FORMAT}"
        )
