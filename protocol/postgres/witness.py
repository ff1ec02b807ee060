"""Detects that the database was copied, restored or failed over. All functions block.

The *mark* is a row that records which server and table the cluster lives in. A *witness* is a process that remembers
the last *beat* (lease renewal counter) it read. After a failover, workers confirm their last commits in a *roll call*.
`protocol.postgres.continuity` has the rules; this module does the I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from protocol.errors import ConfigError, FencedError, StoreError
from protocol.postgres import continuity
from protocol.postgres.continuity import ContinuityMark, Reading, Site, Verdict
from protocol.postgres.switchover import was_switched_over
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.postgres.continuity import Seen
    from protocol.postgres.pool import Pool
    from protocol.postgres.receipts import Receipts

# ruff: noqa: S608 - statements are made of constants

TABLE: Final = """
CREATE TABLE cleancut_mark (
  one boolean UNIQUE DEFAULT true CHECK (one), mark text NOT NULL, \
written text NOT NULL DEFAULT pg_current_xact_id()::xid
);
ALTER TABLE cleancut_mark REPLICA IDENTITY FULL;"""
"""``written`` equals the row's ``xmin`` unless a restore has loaded the row. Vacuum and freezing keep that. pg_repack
would not, but it skips a table without a primary key."""
_DATABASE: Final = "(SELECT oid::bigint FROM pg_database WHERE datname = current_database())"
_STARTED: Final = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
_SYNCHRONOUS: Final = (
    "current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') <> 'local'"
)
STAMP: Final = (
    f"(SELECT min(concat_ws(' ', tableoid, xmin, {_DATABASE}, {_STARTED}, {_SYNCHRONOUS})) FROM cleancut_mark)"
)
"""A cheap value that changes whenever the verdict could. Every ledger statement includes it, since poolers hide
failovers.
"""
_CONTROL: Final = "pg_control_system(), pg_control_checkpoint(), pg_control_recovery(), pg_control_init()"
_FROM_BACKUP: Final = """checkpoint_lsn = redo_lsn AND mod(redo_lsn - '0/0', bytes_per_wal_segment) = 40
  AND coalesce((SELECT stats_reset >= pg_postmaster_start_time() FROM pg_stat_archiver), false)"""
"""A base backup that is simply started recovers as after a crash, which resets the statistics, and keeps its timeline.
But its log ends with a full segment, so the recovery's checkpoint comes right after the next one's header. The next
checkpoint hides that."""
# Until its first checkpoint, a promoted server has its timeline only in min_recovery_end_timeline.
_WITH_CONTROL: Final = f"""(
  SELECT system_identifier, greatest(timeline_id, min_recovery_end_timeline), {_FROM_BACKUP} FROM {_CONTROL})"""
_WITHOUT_CONTROL: Final = "(SELECT NULL::bigint, NULL::integer, false)"
_SITE: Final = f"""system, {_DATABASE}, 'cleancut_mark'::regclass::oid::bigint, timeline, {_STARTED},
  nullif(current_setting('neon.timeline_id', true), '')
FROM {_WITH_CONTROL} AS control (system, timeline, from_backup)"""
SITE: Final = f"SELECT {_SITE}"
READ: Final = f"""
SELECT {STAMP}, mark, beat, {_SYNCHRONOUS}, written <> cleancut_mark.xmin::text, from_backup,
  (extract(epoch FROM now()) * 1000000)::bigint, {_SITE}, cleancut_mark, cleancut_cluster"""
MARK: Final = (
    f"UPDATE cleancut_mark SET mark = %(mark)s, written = DEFAULT WHERE mark = %(old)s AND {STAMP} = %(stamp)s"
)

_REMEDIES: Final = (
    "If it takes the place of the original, stop all workers and run `cleancut recover --database URL`. "
    "If it has every commit, as after pg_upgrade, add --lossless. "
    "If the original is still in use, add --copy: it then does no steps and delivers no outputs"
)


def encode(mark: ContinuityMark) -> str:
    """Encode a mark for its row."""
    return msgspec.json.encode(mark).decode()


def first_mark(pool: Pool) -> str:
    """Return the encoded mark of a new cluster."""
    return encode(ContinuityMark(Site(*_read_site(pool, SITE)[0]), (pool.where,)))


def _read_site(pool: Pool, statement: str) -> list[tuple[Any, ...]]:
    """Run `SITE` or `READ`, without the ``pg_control_*`` functions if the server lacks or denies them."""
    try:
        return pool.run(statement)
    except StoreError as error:
        # Falling back after any other error could hide a failover.
        if "pg_control" not in error.reason:
            raise
    return pool.run(statement.replace(_WITH_CONTROL, _WITHOUT_CONTROL))


class Member(NamedTuple):
    """The worker for which a witness answers a roll call."""

    id: str
    receipts: Receipts


class Read(NamedTuple):
    """The result of reading the mark."""

    now: Reading
    unchanged: dict[str, str]
    """Parameters that make `MARK` a compare-and-swap against this reading."""


class Witness:
    """What one process has seen of its database.

    Args:
        pool: The database's connection pool.
        members: Reads from the ledger who must answer a roll call. Without it, the witness writes nothing.
        member: The worker in this process, if there is one.

    Attributes:
        stamp: `STAMP` when the database was last found to be the same; "": it never was.
    """

    def __init__(
        self, pool: Pool, members: Callable[[], tuple[str, ...]] | None = None, member: Member | None = None
    ) -> None:
        self._pool = pool
        self._members = members
        self._member = member
        self._seen: Seen | None = None
        self.stamp = ""

    def read(self) -> Read:
        """Ask the database. Raises `StoreError`."""
        if not (rows := _read_site(self._pool, READ)):
            reason = "cleancut_mark or cleancut_cluster is empty: let the restore finish, with all tables"
            raise StoreError("get", self._pool.where, reason, errno_name=SERVER_UNAVAILABLE)
        stamp, text, beat, synchronous, reloaded, from_backup, clock, *site = rows[0]
        try:
            mark = msgspec.json.decode(text, type=ContinuityMark)
        except msgspec.MsgspecError as error:
            raise StoreError("get", self._pool.where, f"cleancut_mark is damaged ({error}): restore a backup") from None
        now = Reading(mark, Site(*site), beat, self._pool.where, synchronous, reloaded, from_backup, clock)
        return Read(now, {"stamp": stamp, "old": text})

    def follows(self, stamp: str, beat: int) -> bool:
        """Whether a statement saw the same database at the same or a later beat. If not, call `check`."""
        if self._seen is None or stamp != self.stamp or beat < self._seen.beat:
            return False
        if self._member is not None and beat > self._seen.beat:
            self._member.receipts.beat_advanced()
        self._seen = self._seen._replace(beat=beat)
        return True

    def check(self, *, allow_pending: bool = False) -> Read:
        """Classify the database, and record this process's evidence in the mark.

        Raises:
            ConfigError: It is a copy, or was restored from a dump.
            StoreError: It may be a copy, a roll call is open and `allow_pending` is false, or the server failed.
            FencedError: The database may have lost commits that this process has seen.
        """
        while True:
            now, unchanged = self.read()
            verdict = continuity.verdict(now, self._seen)
            mark = self._next_mark(now, verdict)
            if mark == now.mark:
                break
            self._pool.run(MARK, mark=encode(mark), **unchanged)
        if verdict is Verdict.SAME:
            # Use the mark's start time: a read-only process cannot vouch for a server start that is not recorded yet.
            self._seen = now.seen._replace(started=now.mark.site.started)
            self.stamp = unchanged["stamp"]
        elif verdict is Verdict.PENDING:
            if not allow_pending:
                raise StoreError("open", now.address, _pending(now), errno_name=SERVER_UNAVAILABLE)
        elif self._seen is not None:
            copied = f". {_REMEDIES}" if verdict is Verdict.COPIED else ""
            lost = "was restored or has failed over, and may lack commits that this process has seen"
            raise FencedError(f"{now.address} {lost}{copied}")
        elif verdict is Verdict.COPIED:
            raise ConfigError("database", f"{now.address} was restored from a dump, or is a copy. {_REMEDIES}")
        elif verdict is Verdict.UNSURE:
            raise StoreError("open", now.address, f"{_doubt(now)}. {_REMEDIES}", errno_name=SERVER_UNAVAILABLE)
        return Read(now, unchanged)

    def _next_mark(self, now: Reading, verdict: Verdict) -> ContinuityMark:
        if self._members is None or verdict not in {Verdict.SAME, Verdict.OLDER, Verdict.PENDING}:
            return now.mark
        if verdict is not Verdict.PENDING:
            return continuity.marked(now, older=verdict is Verdict.OLDER)
        if now.has_branched:
            if members := self._members():
                return continuity.roll_call_opened(now, members)
            return continuity.promoted_without_members(now, switched_over=was_switched_over(self._pool))
        member = self._member
        # A new process with a member's id knows nothing of that member's commits.
        if self._seen is not None and member is not None and member.id in now.mark.awaited:
            return continuity.roll_call_answered(
                now, member.id, found_commits=member.receipts.are_in(self._pool, now.beat)
            )
        return continuity.roll_call_waited(now)


def _pending(now: Reading) -> str:
    who = ", ".join(now.mark.awaited) or "its workers"
    return (
        f"it was promoted or restored, and is waiting for {who} to confirm that no commit was lost. "
        "Any running worker resolves this by itself; start one if there is none"
    )


def _doubt(now: Reading) -> str:
    if now.has_branched:
        return (
            f"it may be a copy: it was promoted or restored from {now.mark.addresses[-1]}, and has a new address. "
            "A provider's maintenance does that, and so does a fork for staging"
        )
    return (
        f"it may be a copy: its server has started since workers last used it, as {now.mark.addresses[-1]}. "
        "If it is the same server, start one worker with that address"
    )
