"""Stores the older entries of a participant's effect ledger in SQLite, so that startup need not read them.

An entry records one step or question, and its *token* is its id. It is *closed* once its turn commits
(``closed_after`` is then an epoch number instead of -1). It is *loose* if it is not closed, or has been reused at
another position in a turn. ``lasts`` is its retention class. An entry in the log overrides its archived row.

Every method blocks. Lookups take microseconds and run on the event loop. All other methods open their own connection
and may run in any thread. They raise `ObjectCorrupt` for corruption, and `Unreachable` for a disk failure, after which
nothing has changed and the call can be retried.
"""

from __future__ import annotations

import json
import sqlite3
import zlib
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final

import msgspec
from blake3 import blake3

from participant.agents.replay.history import is_dormant
from participant.effects.entries import Entry, Kind, State
from participant.effects.ledger import RetentionClass
from participant.logs.compression import compressed, decompressed
from participant.logs.encryption import KeySource, decrypted, encrypted, reencrypted
from protocol.errors import ObjectCorrupt, Unreachable
from protocol.system.fsync import sync

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
    from pathlib import Path

    from participant.effects.undone import StepRequest
    from protocol.storage.encrypted import Key

_ROWS_AT_ONCE: Final = 500
"""Rows per INSERT. Batching matters because the thread must reacquire the GIL after each statement."""
_CHANGED_AT_ONCE: Final = 20_000
_REMEDY: Final = (
    "restore the participant's folder from a backup, or start with an empty one: steps are then resolved or in doubt"
)

_LOOSE: Final = "(closed_after < 0 OR moved)"
_UNSPENT: Final = "(closed_after < 0 OR NOT spent)"
_BY_EPOCH: Final = "lasts IN (0, 1, 2) AND closed_after"
_AMONG: Final = "IN (SELECT value FROM json_each(?))"
_NEIGHBOURS: Final = """
SELECT * FROM (SELECT token, token_crc FROM entries WHERE token >= ? ORDER BY token ASC LIMIT 1) UNION ALL
SELECT * FROM (SELECT token, token_crc FROM entries WHERE token < ? ORDER BY token DESC LIMIT 1)
"""
_SCHEMA: Final = f"""
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS totals AS SELECT 0 AS generation, 0 AS entries;
CREATE TABLE IF NOT EXISTS entries (
    token, token_crc, closed_after, closed_in, lasts, is_step, moved, spent, claimed_at, agent, maker, message, \
call, crc, data
);
CREATE UNIQUE INDEX IF NOT EXISTS by_token ON entries (token, token_crc);
CREATE INDEX IF NOT EXISTS by_epoch ON entries (lasts, closed_after, closed_in, is_step);
CREATE INDEX IF NOT EXISTS by_time ON entries (claimed_at, maker);
CREATE INDEX IF NOT EXISTS by_agent ON entries (agent) WHERE {_UNSPENT};
CREATE INDEX IF NOT EXISTS by_message ON entries (message) WHERE {_LOOSE};
CREATE INDEX IF NOT EXISTS by_call ON entries (call) WHERE closed_after < 0;
CREATE TABLE IF NOT EXISTS aliases (token, alias, PRIMARY KEY (token, alias)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS by_alias ON aliases (alias);
CREATE TRIGGER IF NOT EXISTS gone AFTER DELETE ON entries WHEN old.moved BEGIN DELETE FROM aliases \
WHERE token = old.token; END;
COMMIT;
"""
"""``maker`` (the original agent), ``message``, ``call`` and ``alias`` are hashes. Aliases are the step ids and message
ids of the other positions at which an entry was reused."""
# ruff: noqa: S608 - statements are made of constants

_decode: Final = msgspec.msgpack.Decoder(Entry).decode


class Archive:
    """One archive file.

    Args:
        path: The SQLite file.
        generation: The number of `add` calls recorded in the log. A file with fewer is stale, and is refused.
        check: Raises unless this process still owns the folder. If None, the file is opened read-only.
        key: Encrypts the entries that are added.
    """

    def __init__(
        self, path: Path, generation: int, check: Callable[[], None] | None = None, key: KeySource | None = None
    ) -> None:
        self._path = path
        self._key = key
        self._check = check
        if generation and not path.exists():
            raise self._damaged("it is missing")
        with self._errors():
            if not generation and check is not None:
                path.touch(0o600)
                with closing(self._connect()) as database:
                    database.executescript(_SCHEMA)
                sync(path.parent)
            self._lookups = self._connect()
            try:
                self.generation, self.count = self._totals(generation)
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        """Close the lookup connection."""
        self._lookups.close()

    # --- lookups ------------------------------------------------------------------------------------------------------

    def get(self, token: str) -> Entry | None:
        """The entry with this token."""
        # A corrupt token would make a completed step look new. So verify both of its neighbours in the index.
        try:
            neighbours = dict(self._lookups.execute(_NEIGHBOURS, (token, token)))
        except sqlite3.DatabaseError as error:
            raise self._failure(error) from error
        for neighbour, crc in neighbours.items():
            if not isinstance(neighbour, bytes) or zlib.crc32(neighbour) != crc:
                raise self._damaged("checksum mismatch in a step id")
        if token.encode() not in neighbours:
            return None
        entries = list(self._select(self._lookups, "token = ?", token))
        if entries and entries[0].token != token:
            raise self._damaged("a step id points to another step's entry")
        return entries[0] if entries else None

    def is_spared(self, token: str) -> bool:
        """See `EffectLedger.spare`."""
        with self._errors():
            return self._lookups.execute("SELECT lasts FROM entries WHERE token = ?", (token,)).fetchall() == [
                (RetentionClass.SPARED,)
            ]

    def loose_at(self, name: str | bytes) -> list[Entry]:
        """Loose entries of the turn of this message, or those that have moved to the place with this token."""
        hashed = _hash(name)
        own = self._select(self._lookups, f"message = ? AND {_LOOSE}", hashed)
        return [*own, *self._select(self._lookups, "token IN (SELECT token FROM aliases WHERE alias = ?)", hashed)]

    def open_like(self, agent: str, wanted: StepRequest) -> Generator[Entry]:
        """Entries without a key for the same call, whose turns have not committed. The newest comes first."""
        return self._select(self._lookups, "call = ? AND closed_after < 0 ORDER BY rowid DESC", _call(agent, wanted))

    def open_of(self, agent: str) -> Generator[Entry]:
        """An agent's entries whose turns have not committed, in the order in which they were archived."""
        return self._select(self._lookups, f"agent = ? AND {_UNSPENT} AND closed_after < 0 ORDER BY rowid", agent)

    # --- searches -----------------------------------------------------------------------------------------------------

    def all(self) -> Iterator[Entry]:
        """Every entry."""
        return self._search("1")

    def loose(self) -> Iterator[Entry]:
        return self._search(f"message >= 0 AND {_LOOSE}")

    def closed(self, first: int, last: int) -> Iterator[Entry]:
        """Entries whose `closed_after` is one of these epochs."""
        return self._search(f"{_BY_EPOCH} BETWEEN ? AND ?", first, last)

    def newest(self, until: int, agent: str) -> Iterator[Entry]:
        """Yield entries claimed up to `until`, newest first. `agent` filters by hash, so collisions may slip in."""
        order = "ORDER BY claimed_at DESC, token DESC"
        return self._search(f"claimed_at <= ? AND (? OR maker = ?) {order}", until, not agent, _hash(agent))

    def count_steps(self, first: int, last: int, without: Collection[str]) -> int:
        """How many of `closed` are steps that may have happened, leaving these tokens out."""
        count = "SELECT count(*) FROM entries INDEXED BY {} WHERE is_step AND " + f"{_BY_EPOCH} BETWEEN ? AND ?"
        both = f"SELECT ({count.format('by_epoch')}) - ({count.format('by_token')} AND token {_AMONG})"
        with self._errors(), closing(self._connect()) as database:
            return int(database.execute(both, (first, last, first, last, json.dumps(list(without)))).fetchone()[0])

    def unspent_agents(self, without: Collection[str]) -> set[str]:
        """Agents with an entry that is not `Entry.spent`, leaving these tokens out."""
        agents = [""]
        query = f"SELECT agent, token FROM entries WHERE agent > ? AND {_UNSPENT} ORDER BY agent"
        with self._errors(), closing(self._connect()) as database:
            while agent := next(
                (a for a, token in database.execute(query, agents[-1:]) if token.decode() not in without), b""
            ):
                agents.append(agent.decode())
        return set(agents[1:])

    # --- changes ------------------------------------------------------------------------------------------------------

    def add(self, entries: Sequence[tuple[Entry, RetentionClass]]) -> None:
        """Write entries durably, in place of older rows."""
        rows = [_row(entry, lasts, self._key) for entry, lasts in entries]
        aliases = {
            (entry.token, _hash(name))
            for entry, _ in entries
            for place in entry.places
            for name in (place.token, place.message_id)
        }
        with self._transaction() as database:
            _delete(database, f"token {_AMONG}", json.dumps([entry.token for entry, _ in entries]))
            _insert(database, "entries", rows)
            _insert(database, "aliases", sorted(aliases))
            database.execute("UPDATE totals SET generation = generation + 1, entries = entries + ?", (len(rows),))

    def remove(self, tokens: Iterable[str]) -> None:
        """Delete the rows of these tokens."""
        where = f"token {_AMONG}"
        listed = json.dumps(list(tokens))
        if self._any(where, listed):
            with self._transaction() as database:
                _delete(database, where, listed)

    def forget_some(self, oldest: int, up_to: RetentionClass) -> int:
        """Delete some entries that only older epochs than this could bring back. Returns how many; 0: none is left."""
        where = f"lasts IN ({', '.join(map(str, range(up_to + 1)))}) AND closed_after BETWEEN 0 AND ?"
        if not self._any(where, oldest - 1):
            return 0
        with self._transaction() as database:
            return _delete(database, _some(where), oldest - 1)

    def reopen_some(self, base: int, incarnation: int) -> int:
        """See `EffectLedger.reopen`. Returns how many it has opened; 0: none is left."""
        where = f"{_BY_EPOCH} >= ? AND closed_in < ?"
        if not self._any(where, base, incarnation):
            return 0
        with self._transaction() as database:
            return database.execute(
                f"UPDATE entries SET closed_after = -1 WHERE {_some(where)}", (base, incarnation)
            ).rowcount

    def reencrypt(self, key: Key) -> int:
        """Encrypt all entries with this key, and return how many lacked it. Their old bytes stay until `vacuum`."""
        query = "SELECT rowid, crc, data FROM entries WHERE rowid > ? AND substr(data, 1, ?) <> ? ORDER BY 1 LIMIT ?"
        after = count = 0
        while True:
            with self._transaction() as database:
                rows = database.execute(query, (after, len(key.prefix), key.prefix, _ROWS_AT_ONCE)).fetchall()
                for rowid, crc, old in rows:
                    if not isinstance(old, bytes) or zlib.crc32(old) != crc:
                        raise self._damaged("checksum mismatch in an entry")
                    new = reencrypted(old, key, str(self._path))
                    database.execute(
                        "UPDATE entries SET crc = ?, data = ? WHERE rowid = ?", (zlib.crc32(new), new, rowid)
                    )
            if not rows:
                return count
            after = rows[-1][0]
            count += len(rows)

    def vacuum(self) -> None:
        """Rebuild the file and empty its write-ahead log. Both keep the bytes of deleted rows until then."""
        assert self._check is not None, "it is writable"
        self._check()
        with self._errors(), closing(self._connect()) as database:
            database.executescript(
                "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA secure_delete = ON; "
                "PRAGMA busy_timeout = 10000; VACUUM"
            )
            is_busy = database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
        if is_busy:
            raise Unreachable(f"{self._path}: a reader still uses the deleted rows")

    # --- SQLite -------------------------------------------------------------------------------------------------------

    def _connect(self) -> sqlite3.Connection:
        mode = "mode=rw"
        if self._check is None:
            # Without a write-ahead log nobody has the file open, and a reader must not make one.
            mode = "mode=ro" if self._path.with_name(f"{self._path.name}-wal").exists() else "immutable=1"
        uri = f"{self._path.absolute().as_uri()}?{mode}"
        database = sqlite3.connect(uri, uri=True, timeout=1, isolation_level=None, check_same_thread=False)
        database.text_factory = bytes
        return database

    def _totals(self, least: int) -> tuple[int, int]:
        rows = self._lookups.execute("SELECT generation, entries FROM totals").fetchall()
        if not rows or rows[0][0] < least:
            raise self._damaged("it is older than the log beside it")
        return rows[0][0], rows[0][1]

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        assert self._check is not None, "it is writable"
        with self._errors(), closing(self._connect()) as database:
            database.executescript(
                "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA journal_size_limit = 0; "
                "PRAGMA cache_size = -16000;PRAGMA temp_store = MEMORY; BEGIN IMMEDIATE"
            )
            yield database
            totals = database.execute("SELECT generation, entries FROM totals").fetchone()
            # This holds the file's lock. So whatever a newer process writes comes after this transaction.
            self._check()
            database.execute("COMMIT")
            self.generation, self.count = totals

    def _any(self, where: str, *values: object) -> bool:
        """Whether any row matches. Checked first, so that a no-op needs neither disk space nor the write lock."""
        with self._errors(), closing(self._connect()) as database:
            return bool(database.execute(f"SELECT 1 FROM entries WHERE {where} LIMIT 1", values).fetchall())

    def _search(self, where: str, *values: object) -> Iterator[Entry]:
        with self._errors(), closing(self._connect()) as database:
            yield from self._select(database, where, *values)

    def _select(self, database: sqlite3.Connection, where: str, *values: object) -> Generator[Entry]:
        with (
            self._errors(),
            closing(database.execute(f"SELECT closed_after, crc, data FROM entries WHERE {where}", values)) as rows,
        ):
            for closed_after, crc, data in rows:
                if not isinstance(data, bytes) or zlib.crc32(data) != crc:
                    raise self._damaged("checksum mismatch in an entry")
                entry = _decode(decompressed(decrypted(data, str(self._path))))
                if closed_after == -1:
                    entry.closed_after = -1
                yield entry

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.DatabaseError, OSError) as error:
            raise self._failure(error) from error

    def _failure(self, error: sqlite3.DatabaseError | OSError) -> ObjectCorrupt | Unreachable:
        damage = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in damage:
            return self._damaged(str(error))
        return Unreachable(f"{self._path}: {error}")

    def _damaged(self, how: str) -> ObjectCorrupt:
        return ObjectCorrupt("get", str(self._path), f"the archive of steps is damaged: {how}; {_REMEDY}")


def _hash(value: object) -> int:
    return int.from_bytes(blake3(msgspec.msgpack.encode(value)).digest(6)) >> 1


def _call(agent: str, call: Entry | StepRequest) -> int:
    return _hash((agent, call.kind, call.name, call.intent, call.arguments))


def _row(entry: Entry, lasts: RetentionClass, key: KeySource | None) -> tuple[Any, ...]:
    data = encrypted(compressed(msgspec.msgpack.encode(entry)), key)
    agent = entry.assignments[-1].agent
    is_step = entry.kind is Kind.STEP and entry.state is not State.RELEASED
    call = (
        _call(agent, entry) if not entry.key and entry.state in {State.DONE, State.FAILED, State.RESULT_LOST} else None
    )
    return (
        entry.token,
        zlib.crc32(entry.token.encode()),
        entry.closed_after,
        entry.closed_in,
        int(lasts),
        is_step,
        bool(entry.places),
        entry.spent or is_dormant(entry),
        entry.claimed_at,
        agent,
        _hash(entry.agent),
        _hash(entry.message_id),
        call,
        zlib.crc32(data),
        data,
    )


def _some(where: str) -> str:
    return f"rowid IN (SELECT rowid FROM entries WHERE {where} LIMIT {_CHANGED_AT_ONCE})"


def _insert(database: sqlite3.Connection, table: str, rows: Sequence[tuple[Any, ...]]) -> None:
    for start in range(0, len(rows), _ROWS_AT_ONCE):
        batch = rows[start : start + _ROWS_AT_ONCE]
        marks = ",".join([f"({','.join('?' * len(batch[0]))})"] * len(batch))
        database.execute(f"INSERT INTO {table} VALUES {marks}", [value for row in batch for value in row])


def _delete(database: sqlite3.Connection, where: str, *values: object) -> int:
    count = database.execute(f"DELETE FROM entries WHERE {where}", values).rowcount
    database.execute("UPDATE totals SET entries = entries - ?", (count,))
    return count
