"""Says whether a database is the one in which its cluster last ran, with all commits (P12, P14). Pure.

A dump or a standby is the cluster at one moment, as after a crash, so the cluster's own rows cannot tell. Two things
can. The *mark* is a row that says on which server and in which table it was written. A *witness* is a process that has
outlived the change, and knows how far the leader's beat had come. The first matching row of this table applies.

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
last commits, nothing was lost. If one misses a commit or does not answer in time, or there are no members to ask, the
database counts as `OLDER`.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from protocol.limits import MARK_KEPT_MAX, ROLL_CALL_NS


class Site(msgspec.Struct, frozen=True):
    """Where a table is. No restart but for `started`, no vacuum and no new name changes it."""

    system: int | None
    """None, like `timeline`, if the server does not offer the ``pg_control_*`` functions."""
    database: int
    table: int
    timeline: int | None
    started: int
    """When the server's process began, in microseconds. It tells that server from its standbys and copies."""
    branch: str | None = None
    """The setting ``neon.timeline_id``. A restore at Neon changes this instead of `timeline`."""


class Mark(msgspec.Struct, frozen=True):
    """The row of ``cleancut_mark``."""

    site: Site
    addresses: tuple[str, ...]
    """Under which workers have reached it."""
    recovered: int = 0
    """Rises with each recovery, also above those that were lost."""
    ends: tuple[tuple[int, int], ...] = ()
    """For earlier servers: `Site.started`, and the last of its beats that came through. So a late witness can still compare."""
    older: bool = False
    """Commits may be lost, and the cluster has not been recovered yet."""
    dry_run: bool = False
    """It is a copy beside its original."""
    awaited: tuple[str, ...] = ()
    """The members that have not answered the roll call. Empty if none is open."""
    deadline: int = 0
    """When the roll call ends, by `Reading.clock`."""


class Seen(NamedTuple):
    """What a witness remembers."""

    recovered: int
    started: int
    beat: int
    synchronous: bool
    """Commits waited for a standby."""


class Reading(NamedTuple):
    """What the database says now."""

    mark: Mark
    site: Site
    beat: int
    address: str
    synchronous: bool = False
    reloaded: bool = False
    """Something else than Cleancut has written the mark's row."""
    from_backup: bool = False
    """The server's log ended as that of a base backup does."""
    clock: int = 0
    """The server's time, in microseconds."""

    @property
    def seen(self) -> Seen:
        """What its reader is a witness of."""
        return Seen(self.mark.recovered, self.site.started, self.beat, self.synchronous)

    @property
    def has_branched(self) -> bool:
        """Whether the server of the mark may have gone on without this one."""
        then, now = self.mark.site, self.site
        if _differ(now.timeline, then.timeline) or _differ(now.branch, then.branch):
            return True
        return self.from_backup and now.started != then.started


class Verdict(Enum):
    """What a database is."""

    SAME = "same"
    """Nothing is lost."""
    OLDER = "older"
    """It has taken the place of the original, and may lack commits. The next worker recovers it."""
    PENDING = "pending"
    """It has taken the place of the original. A roll call decides whether it has all commits."""
    COPIED = "copied"
    """A person must say whether the original lives on."""
    UNSURE = "unsure"
    """A witness or a person must say what it is."""
    RECOVERED = "recovered"
    """The database is in order, but this process remembers what it has lost."""


def verdict(now: Reading, seen: Seen | None) -> Verdict:
    """See the module. `seen` is None in a process that has just come."""
    mark, then, here = now.mark, now.mark.site, now.site
    if now.reloaded or _differ(here.system, then.system) or (here.database, here.table) != (then.database, then.table):
        return Verdict.COPIED
    if seen is None:
        if here.started != then.started and now.address not in mark.addresses:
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


def marked(now: Reading, *, older: bool) -> Mark:
    """The mark that says that the cluster lives here. No beat is written on a new server before it."""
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


def roll_call_opened(now: Reading, members: tuple[str, ...]) -> Mark:
    """The mark that asks these members for their last commits."""
    # Without members nobody can tell whether workers came and went after this state of the database.
    mark = marked(now, older=not members)
    return replace(mark, awaited=members, deadline=now.clock + ROLL_CALL_NS // 1000)


def roll_call_answered(now: Reading, member: str, *, found_commits: bool) -> Mark:
    """The mark after an awaited member has looked for its last commits."""
    if not found_commits:
        return marked(now, older=True)
    return replace(now.mark, awaited=tuple(other for other in now.mark.awaited if other != member))


def roll_call_waited(now: Reading) -> Mark:
    """The mark as a process leaves it that has no answer to give."""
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
