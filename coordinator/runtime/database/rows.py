"""The SQL for the coordinators' log and leader lease. Each statement commits alone, so a frozen worker holds no lock.

``cleancut_cluster`` has one row with the lease and a ledger snapshot (the dump); its ``beat`` counts writes.
``cleancut_commands`` holds the log entries. ``cleancut_seats`` has an expiring row with each worker's API URL. The
stamp that statements return lets a `Witness` detect a database failover or restore.
"""

from __future__ import annotations

import hashlib
from functools import partial
from typing import TYPE_CHECKING, Final

from coordinator.election import ClusterRow, PollResult, Write
from coordinator.ledger import Ledger
from coordinator.ledger.results import understood
from protocol.data_format import DATA_FORMAT, too_new
from protocol.errors import ConfigError, FencedError, RecoveryError, StoreError
from protocol.postgres.cluster import LEADERS_SEATS, SEAT_IS_FRESH, SEATS, Cluster
from protocol.postgres.statements import UNSAFE, loses_commits
from protocol.postgres.witness import STAMP, Member, Witness
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

# ruff: noqa: S608 - statements are made of constants

READ_LOG: Final = f"""
SELECT format, sha256(secret || convert_to(store, 'UTF8')), {SEATS}, CASE WHEN %(after)s::bigint IS NULL THEN dump END,
  ARRAY(SELECT entry FROM cleancut_commands WHERE number > coalesce(%(after)s::bigint, dumped) ORDER BY number),
  {", ".join(ClusterRow._fields)}, {STAMP}
FROM cleancut_cluster"""
WRITE: Final = f"""
WITH allowed AS (
  UPDATE cleancut_cluster
  SET {", ".join(f"{name} = %({name})s" for name in ClusterRow._fields)}, \
dump = coalesce(%(dump)s::text, dump), renewed = now(),
    format = greatest(format, {DATA_FORMAT})
  WHERE (term, holder, beat) = (%(old_term)s, %(old_holder)s, %(old_beat)s) AND {UNSAFE} = ''
  AND (%(stamp)s::text IS NULL OR {STAMP} = %(stamp)s) RETURNING one
), added AS (
  INSERT INTO cleancut_commands
  SELECT %(old_last)s + place, entry FROM allowed, unnest(%(entries)s::text[]) WITH ORDINALITY AS given (entry, place)
), forgotten AS (DELETE FROM cleancut_commands WHERE EXISTS (SELECT FROM allowed) AND number <= %(forget)s)
SELECT EXISTS (SELECT FROM allowed), {UNSAFE}, {LEADERS_SEATS}, {STAMP}"""
RENEW_SEAT: Final = f"""
WITH gone AS (
  DELETE FROM cleancut_seats WHERE id IN \
(SELECT id FROM cleancut_seats WHERE id <> %(id)s AND NOT {SEAT_IS_FRESH} FOR UPDATE SKIP LOCKED)
) INSERT INTO cleancut_seats VALUES (%(id)s, %(url)s, now()) ON CONFLICT (id) DO UPDATE SET seen = now()"""
DELETE_SEAT: Final = "DELETE FROM cleancut_seats WHERE id = %(id)s"


class LedgerRows:
    """Reads and writes the ledger's tables. All methods block, and raise `StoreError`.

    Args:
        pool: Database connections.
        cluster: The expected cluster. None accepts any, even a copy.
        testifies: Whether to record the findings of `Witness.check` in the database.
        member: The worker for which it answers a roll call after a failover.

    Attributes:
        seats: The APIs of some workers, as the last statement has found them.
    """

    def __init__(
        self, pool: Pool, cluster: Cluster | None = None, *, testifies: bool = True, member: Member | None = None
    ) -> None:
        self._witness: Witness | None = None
        if cluster is not None:
            members = partial(read_members, pool, cluster.name) if testifies else None
            self._witness = Witness(pool, members, member)
        self._pool = pool
        self._digest = cluster and hashlib.sha256(cluster.secret + cluster.store.encode()).digest()
        self.where = pool.where
        self.seats: tuple[str, ...] = ()

    def read(self, after: int | None) -> PollResult:
        """Read the entries after number `after`. With None, read the dump and the entries after it.

        Raises:
            ConfigError: A newer version of Cleancut wrote the data.
            FencedError: The database has another cluster or store by now, or lacks what this process has seen.
            RecoveryError: The rows are damaged.
        """
        if not (rows := self._pool.run(READ_LOG, after=after)):
            raise StoreError("get", self.where, "the table cleancut_cluster is empty")
        version, digest, seats, dump, entries, *head, stamp = rows[0]
        if version > DATA_FORMAT:
            raise ConfigError("database", too_new(self.where, version))
        if self._digest not in {None, digest}:
            raise FencedError(f"{self.where} now holds another cluster or store than the one that this process joined")
        if self._must_repeat(stamp, ClusterRow(*head).beat):
            return self.read(after)
        fetched = PollResult(ClusterRow(*head), dump, entries)
        self.seats = tuple(seats)
        if after is None and not fetched.is_intact:
            raise RecoveryError(
                f"{self.where}: rows of cleancut_commands are missing, or do not match cleancut_cluster: "
                "restore all tables from the same backup"
            )
        return fetched

    def write(self, write: Write) -> bool:
        """Compare-and-swap the lease row and append entries. Returns whether the write is confirmed.

        An unconfirmed write may still have committed, because the pool retries a statement whose response was lost.
        """
        old = {f"old_{name}": getattr(write.before, name) for name in ("term", "holder", "beat", "last")}
        known = self._witness and self._witness.stamp
        confirmed, unsafe, seats, stamp = self._pool.run(
            WRITE,
            entries=list(write.entries),
            dump=write.dump,
            forget=write.forget,
            stamp=known,
            **old,
            **write.after._asdict(),
        )[0]
        if unsafe:
            raise StoreError("put", self.where, loses_commits(unsafe))
        if (confirmed or stamp != known) and self._must_repeat(stamp, write.after.beat):
            return self.write(write)
        self.seats = tuple(seats)
        return bool(confirmed)

    def _must_repeat(self, stamp: str, beat: int) -> bool:
        """Whether to retry a statement because the stamp changed. Raises if the server may have lost commits."""
        if self._witness is None or self._witness.follows(stamp, beat):
            return False
        if self._witness.check().now.mark.older:
            reason = "it may have lost commits in a failover: start a worker, or run `cleancut recover --database URL`"
            raise StoreError("open", self.where, reason, errno_name=SERVER_UNAVAILABLE)
        return True

    def renew_seat(self, holder: str, url: str) -> None:
        """Create or renew a coordinator's seat, and delete expired seats."""
        self._pool.run(RENEW_SEAT, id=holder, url=url)

    def delete_seat(self, holder: str) -> None:
        """Delete a coordinator's seat."""
        self._pool.run(DELETE_SEAT, id=holder)


def read_ledger(pool: Pool, cluster: str) -> Ledger:
    """The ledger as it is committed now, whether or not somebody leads. Blocks, and raises as `LedgerRows.read`."""
    return ledger_of(LedgerRows(pool).read(None), cluster)


def read_members(pool: Pool, cluster: str) -> tuple[str, ...]:
    """The workers that may have committed something after the ledger's last entry. Blocks."""
    fetched = LedgerRows(pool).read(None)
    records = ledger_of(fetched, cluster).state.participants.values()
    members = {record.stands_in or record.id for record in records if record.live}
    if fetched.head.holder:
        # The leader writes the ledger even while its own worker has no session.
        members.add(fetched.head.holder.rpartition(".")[0])
    return tuple(sorted(members))


def ledger_of(fetched: PollResult, cluster: str) -> Ledger:
    """Rebuild a ledger from a dump and the entries after it."""
    ledger = Ledger(cluster)
    if fetched.dump:
        ledger.load(fetched.dump)
    for entry in fetched.entries:
        understood(ledger.apply(entry))
    return ledger
