"""Decides whether a database is the one its cluster last ran in, with no commits lost (promises P12 and P14). No I/O.

A dump or a standby looks like the cluster after a crash, so the cluster's own rows cannot reveal a loss. Two things
can. The *mark* is a row that records the server and table it was written in. A *witness* is a process that outlived the
change and remembers the leader's *beat*, a counter of lease renewals. The first matching row of this table applies.

=================================================================  ===================  ==============
what is found                                                      without a witness    with one
=================================================================  ===================  ==============
another server, database, table or row: a dump, a template         `COPIED`             `COPIED`
a server that has started since, under an address that is new      `UNSURE`
the cluster was recovered since the witness last read it                                `RECOVERED`
the witness misses a beat, or the mark records a possible loss     `OLDER`              `OLDER`
a promotion or a restore, and commits waited for a standby         `PENDING`            `SAME`
a promotion or a restore, and they did not                         `PENDING`            `PENDING`
=================================================================  ===================  ==============

`PENDING` is decided by a *roll call* in the mark, during which nobody writes the ledger. If every member finds its own
last commits, nothing was lost. If one misses a commit or does not answer in time, the database counts as `OLDER`. So it
does if there are no members to ask, unless its WAL shows a planned switchover (`protocol.postgres.switchover`).
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from protocol.limits import MARK_KEPT_MAX, ROLL_CALL_NS


class Site(msgspec.Struct, frozen=True):
    """The physical identity of a table. Vacuum and renames do not change it; a restart changes only `started`."""

    system: int | None
    """None, like `timeline`, if the server does not offer the ``pg_control_*`` functions."""
    database: int
    table: int
    timeline: int | None
    started: int
    """When the server's process began, in microseconds. It tells that server from its standbys and copies."""
    branch: str | None = None
    """The setting ``neon.timeline_id``. A restore at Neon changes this instead of `timeline`."""


class ContinuityMark(msgspec.Struct, frozen=True):
    """The row of ``cleancut_mark``."""

    site: Site
    addresses: tuple[str, ...]
    """The addresses at which workers have reached the database."""
    recovered: int = 0
    """Increases with each recovery, and also exceeds the values of lost recoveries."""
    ends: tuple[tuple[int, int], ...] = ()
    """For each former server: its `Site.started` and last surviving beat, so that a late witness can still compare."""
    older: bool = False
    """Commits may be lost, and the cluster has not been recovered yet."""
    dry_run: bool = False
    """Whether the database is a copy whose original is still in use."""
    awaited: tuple[str, ...] = ()
    """The members that have not answered the roll call. Empty if none is open."""
    deadline: int = 0
    """When the roll call ends, by `Reading.clock`."""


class Seen(NamedTuple):
    """What a process has observed of its database, for comparison with later readings."""

    recovered: int
    started: int
    beat: int
    synchronous: bool
    """Commits waited for a standby."""


class Reading(NamedTuple):
    """The current state of the database."""

    mark: ContinuityMark
    site: Site
    beat: int
    address: str
    synchronous: bool = False
    reloaded: bool = False
    """The mark's row was written by something other than Cleancut."""
    from_backup: bool = False
    """The server's log ended as that of a base backup does."""
    clock: int = 0
    """The server's time, in microseconds."""

    @property
    def seen(self) -> Seen:
        """What a witness remembers of this reading."""
        return Seen(self.mark.recovered, self.site.started, self.beat, self.synchronous)

    @property
    def has_branched(self) -> bool:
        """Whether this server's history may have diverged from that of the server in the mark."""
        recorded = self.mark.site
        current = self.site
        if _differ(current.timeline, recorded.timeline) or _differ(current.branch, recorded.branch):
            return True
        return self.from_backup and current.started != recorded.started


class Verdict(Enum):
    """The classification of a database."""

    SAME = "same"
    """Nothing is lost."""
    OLDER = "older"
    """It has taken the place of the original, and may lack commits. The next worker recovers it."""
    PENDING = "pending"
    """It has taken the place of the original. A roll call decides whether it has all commits."""
    COPIED = "copied"
    """A copy. An operator must state whether the original is still in use."""
    UNSURE = "unsure"
    """Possibly a copy. A witness or an operator must decide."""
    RECOVERED = "recovered"
    """The database was recovered, but this process still remembers the lost state."""


def verdict(now: Reading, seen: Seen | None) -> Verdict:
    """Apply the module's decision table. `seen` is None in a newly started process."""
    mark = now.mark
    recorded = now.mark.site
    current = now.site
    if (
        now.reloaded
        or _differ(current.system, recorded.system)
        or (current.database, current.table) != (recorded.database, recorded.table)
    ):
        return Verdict.COPIED
    if seen is None:
        if current.started != recorded.started and now.address not in mark.addresses:
            return Verdict.UNSURE
    elif seen.recovered < mark.recovered:
        return Verdict.RECOVERED
    elif _misses_beats(now, seen):
        return Verdict.OLDER
    if mark.older:
        return Verdict.OLDER
    # Others may have had commits confirmed after the last beat that this witness has seen.
    if (now.has_branched or mark.awaited) and not (seen and seen.synchronous):
        return Verdict.PENDING
    return Verdict.SAME


def marked(now: Reading, *, older: bool) -> ContinuityMark:
    """Return the mark that records this server as the cluster's. It must be written before any beat there."""
    mark = now.mark
    site = now.site
    ends = mark.ends
    if site.started != mark.site.started:
        ends = (*ends, (mark.site.started, now.beat))
    elif site.system is None:
        # Workers whose roles differ in what they may read must not keep overwriting each other's mark.
        site = replace(site, system=mark.site.system, timeline=mark.site.timeline)
    addresses = tuple(dict.fromkeys((*mark.addresses, now.address)))[-MARK_KEPT_MAX:]
    return replace(
        mark, site=site, addresses=addresses, ends=ends[-MARK_KEPT_MAX:], older=older, awaited=(), deadline=0
    )


def roll_call_opened(now: Reading, members: tuple[str, ...]) -> ContinuityMark:
    """The mark that asks these members for their last commits."""
    # Without members nobody can tell whether workers came and went after this state of the database.
    mark = marked(now, older=not members)
    return replace(mark, awaited=members, deadline=now.clock + ROLL_CALL_NS // 1000)


def promoted_without_members(now: Reading, *, switched_over: bool) -> ContinuityMark:
    """The mark after a promotion or a restore of a cluster whose workers had all left."""
    recorded = now.mark.site
    # The WAL vouches only for the latest promotion. An earlier one may have lost commits.
    promoted_once = recorded.timeline is not None and now.site.timeline == recorded.timeline + 1
    lossless = switched_over and promoted_once and now.site.branch == recorded.branch
    return marked(now, older=not lossless)


def roll_call_answered(now: Reading, member: str, *, found_commits: bool) -> ContinuityMark:
    """The mark after an awaited member has looked for its last commits."""
    if not found_commits:
        return marked(now, older=True)
    return replace(now.mark, awaited=tuple(other for other in now.mark.awaited if other != member))


def roll_call_waited(now: Reading) -> ContinuityMark:
    """Return the next mark for a process with no answer to give: it restarts or times out the roll call."""
    if now.site.started != now.mark.site.started:
        # Members could not answer while the server was restarting.
        return roll_call_opened(now, now.mark.awaited)
    if now.clock > now.mark.deadline:
        return marked(now, older=True)
    return now.mark


def _misses_beats(now: Reading, seen: Seen) -> bool:
    last_beats = {**dict(now.mark.ends), now.mark.site.started: now.beat}
    return seen.recovered > now.mark.recovered or seen.beat > last_beats.get(seen.started, -1)


def _differ(one: object, other: object) -> bool:
    """Whether both values are known, and are not equal."""
    return one is not None and other is not None and one != other
