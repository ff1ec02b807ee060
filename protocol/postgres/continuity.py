"""Says whether a database is the one in which its cluster last ran, with all commits (P12, P14). Pure.

A dump or a standby is the cluster at one moment, as after a crash, so the cluster's own rows cannot tell. Two things can. The
*mark* is a row that says on which server and in which table it was written. A *witness* is a process that has outlived the change,
and knows how far the leader's beat had come. The first row of this table that fits counts.

=================================================================  ===================  ==============
what is found                                                      without a witness    with one
=================================================================  ===================  ==============
another server, database, table or row: a dump, a template         `COPIED`             `COPIED`
the cluster was recovered since the witness has looked                                  `RECOVERED`
the witness misses a beat, or one has said so                      `OLDER`              `OLDER`
a new timeline or a base backup, and commits waited for no standby `UNSURE`             `OLDER`
the same, and they did wait                                        `UNSURE`             `SAME`
a server that has started since, under an address that is new      `UNSURE`             `SAME`
=================================================================  ===================  ==============
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from protocol.limits import MARK_KEPT_MAX


class Site(msgspec.Struct, frozen=True):
    """Where a table is. No restart but for `started`, no vacuum and no new name changes it."""

    system: int
    database: int
    table: int
    timeline: int
    started: int
    """When the server's process began, in microseconds. It tells that server from its standbys and copies."""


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
    """A witness has found that commits may be lost."""
    dry_run: bool = False
    """It is a copy beside its original."""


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

    @property
    def seen(self) -> Seen:
        """What its reader is a witness of."""
        return Seen(self.mark.recovered, self.site.started, self.beat, self.synchronous)

    @property
    def has_branched(self) -> bool:
        """Whether the server of the mark may have gone on without this one."""
        then, now = self.mark.site, self.site
        return now.timeline != then.timeline or (self.from_backup and now.started != then.started)


class Verdict(Enum):
    """What a database is."""

    SAME = "same"
    """Nothing is lost."""
    OLDER = "older"
    """It has taken the place of the original, and may lack commits. The next worker recovers it."""
    COPIED = "copied"
    """A person must say whether the original lives on."""
    UNSURE = "unsure"
    """A witness or a person must say what it is."""
    RECOVERED = "recovered"
    """The database is in order, but this process remembers what it has lost."""


def verdict(now: Reading, seen: Seen | None) -> Verdict:
    """See the module. `seen` is None in a process that has just come."""
    mark, then, here = now.mark, now.mark.site, now.site
    if now.reloaded or (here.system, here.database, here.table) != (then.system, then.database, then.table):
        return Verdict.COPIED
    if seen is None:
        if now.has_branched or (here.started != then.started and now.address not in mark.addresses):
            return Verdict.UNSURE
        return Verdict.OLDER if mark.older else Verdict.SAME
    if seen.recovered < mark.recovered:
        return Verdict.RECOVERED
    ends = {**dict(mark.ends), then.started: now.beat}
    if seen.recovered > mark.recovered or seen.beat > ends.get(seen.started, -1):
        return Verdict.OLDER
    # Others may have had commits confirmed after the last beat that this witness has seen.
    return Verdict.OLDER if mark.older or (now.has_branched and not seen.synchronous) else Verdict.SAME


def marked(now: Reading, *, older: bool) -> Mark:
    """The mark that says that the cluster lives here. No beat is written on a new server before it."""
    mark = now.mark
    ends = mark.ends if now.site.started == mark.site.started else (*mark.ends, (mark.site.started, now.beat))
    addresses = tuple(dict.fromkeys((*mark.addresses, now.address)))
    return replace(mark, site=now.site, addresses=addresses[-MARK_KEPT_MAX:], ends=ends[-MARK_KEPT_MAX:], older=older)
