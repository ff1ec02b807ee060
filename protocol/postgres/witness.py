"""Reads and writes the mark of a database, and acts on the verdict of `protocol.postgres.continuity`. All of it blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.errors import ConfigError, FencedError, StoreError
from protocol.postgres import continuity
from protocol.postgres.continuity import Mark, Reading, Site, Verdict
from protocol.system.disk_space import SERVER_AWAY

if TYPE_CHECKING:
    from protocol.postgres.continuity import Seen
    from protocol.postgres.pool import Pool

# ruff: noqa: S608 - statements are made of constants

TABLE: Final = """
CREATE TABLE cleancut_mark (
  one boolean UNIQUE DEFAULT true CHECK (one), mark text NOT NULL, written text NOT NULL DEFAULT pg_current_xact_id()::xid
);
ALTER TABLE cleancut_mark REPLICA IDENTITY FULL;"""
"""``written`` equals the row's ``xmin`` unless a restore has loaded the row. Vacuum and freezing keep that. pg_repack would not, but it
passes over a table without a primary key."""
_DATABASE: Final = "(SELECT oid::bigint FROM pg_database WHERE datname = current_database())"
_STARTED: Final = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
_SYNCHRONOUS: Final = (
    "current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') <> 'local'"
)
STAMP: Final = (
    f"(SELECT min(concat_ws(' ', tableoid, xmin, {_DATABASE}, {_STARTED}, {_SYNCHRONOUS})) FROM cleancut_mark)"
)
"""Changes whenever a verdict could, and is cheap. Each statement on the ledger has it, since a pooler hides a new server."""
_CONTROL: Final = "pg_control_system(), pg_control_checkpoint(), pg_control_recovery(), pg_control_init()"
# Until its first checkpoint, a promoted server has its timeline only in the second of these places.
_SITE: Final = f"""system_identifier, {_DATABASE}, 'cleancut_mark'::regclass::oid::bigint,
  greatest(timeline_id, min_recovery_end_timeline), {_STARTED}"""
_FROM_BACKUP: Final = """checkpoint_lsn = redo_lsn AND mod(redo_lsn - '0/0', bytes_per_wal_segment) = 40
  AND coalesce((SELECT stats_reset >= pg_postmaster_start_time() FROM pg_stat_archiver), false)"""
"""A base backup that is simply started recovers as after a crash, which resets the statistics, and keeps its timeline. But its log
ends with a full segment, so the recovery's checkpoint comes right after the next one's header. The next checkpoint hides that."""
SITE: Final = f"SELECT {_SITE} FROM {_CONTROL}"
READ: Final = f"""
SELECT {STAMP}, mark, beat, {_SYNCHRONOUS}, written <> cleancut_mark.xmin::text, {_FROM_BACKUP}, {_SITE}
FROM cleancut_mark, cleancut_cluster, {_CONTROL}"""
MARK: Final = (
    f"UPDATE cleancut_mark SET mark = %(mark)s, written = DEFAULT WHERE mark = %(old)s AND {STAMP} = %(stamp)s"
)

_WAYS_OUT: Final = (
    "If it takes the place of the original, stop all workers and run `cleancut recover --database URL`. "
    "If the original lives on, add --copy: it then does no steps and delivers no outputs"
)


def encode(mark: Mark) -> str:
    """As the row has it."""
    return msgspec.json.encode(mark).decode()


def first_mark(pool: Pool) -> str:
    """That of a new cluster."""
    return encode(Mark(Site(*pool.run(SITE)[0]), (pool.where,)))


class Read(NamedTuple):
    """What a database has said."""

    now: Reading
    unchanged: dict[str, str]
    """The values with which `MARK` counts only if that is still so."""


class Witness:
    """What one process has seen of its database.

    Attributes:
        stamp: `STAMP` when the database was last found to be the same; "": it never was.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._seen: Seen | None = None
        self.stamp = ""

    def read(self) -> Read:
        """Ask the database. Raises `StoreError`."""
        if not (rows := self._pool.run(READ)):
            reason = "cleancut_mark or cleancut_cluster is empty: let the restore finish, with all tables"
            raise StoreError("get", self._pool.where, reason, errno_name=SERVER_AWAY)
        stamp, text, beat, synchronous, reloaded, from_backup, *site = rows[0]
        try:
            mark = msgspec.json.decode(text, type=Mark)
        except msgspec.MsgspecError as error:
            raise StoreError(
                "get", self._pool.where, f"cleancut_mark is damaged ({error}): put a backup back"
            ) from None
        now = Reading(mark, Site(*site), beat, self._pool.where, synchronous, reloaded, from_backup)
        return Read(now, {"stamp": stamp, "old": text})

    def follows(self, stamp: str, beat: int) -> bool:
        """Whether a statement has found the database as it was left, or further. If not, `check` is due."""
        if self._seen is None or stamp != self.stamp or beat < self._seen.beat:
            return False
        self._seen = self._seen._replace(beat=beat)
        return True

    def check(self, *, writes: bool) -> Read:
        """Find out what the database is. With `writes`, note in it what others cannot know.

        Raises:
            ConfigError: It is a copy, or was put back.
            StoreError: It may be, and a witness may still come; or the server failed.
            FencedError: This process remembers what the database may lack.
        """
        while True:
            now, unchanged = self.read()
            found = continuity.verdict(now, self._seen)
            if found not in {Verdict.SAME, Verdict.OLDER}:
                break
            mark = continuity.marked(now, older=found is Verdict.OLDER)
            if not writes or mark == now.mark:
                break
            self._pool.run(MARK, mark=encode(mark), **unchanged)
        if found is Verdict.SAME:
            # A reader is no witness of a server that the mark does not name yet.
            self._seen, self.stamp = now.seen._replace(started=now.mark.site.started), unchanged["stamp"]
        elif self._seen is not None:
            copied = f". {_WAYS_OUT}" if found is Verdict.COPIED else ""
            lost = "was put back or has failed over, and may lack commits that this process has seen"
            raise FencedError(f"{now.address} {lost}{copied}")
        elif found is Verdict.COPIED:
            raise ConfigError("database", f"{now.address} was put back from a dump, or is a copy. {_WAYS_OUT}")
        elif found is Verdict.UNSURE:
            raise StoreError("open", now.address, f"{_doubt(now)}. {_WAYS_OUT}", errno_name=SERVER_AWAY)
        return Read(now, unchanged)


def _doubt(now: Reading) -> str:
    if now.has_branched:
        return (
            "it was promoted or put back from a backup, and no worker from before has confirmed that it has all commits"
        )
    return (
        f"it may be a copy: its server has started since workers last used it, as {now.mark.addresses[-1]}. "
        "If it is the same server, start one worker with that address"
    )
