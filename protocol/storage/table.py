"""An object store in a table of PostgreSQL: one row for each object.

Rules:
    * Each operation is one statement. So a host that freezes holds no lock, and a pooler may be in between.
    * A put of bytes that are there already commits, too. They may come from an attempt that no standby has confirmed.
    * A write or a delete that failed may still take effect later. Its error says ``definite=False``.
    * Writes share one connection. A fence check thus never waits behind the packs of an epoch.
    * Reads of the history queue apart. Clients that poll tasks start dozens at once, which must not delay a failover.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from typing import Any, Final
from weakref import WeakValueDictionary

from protocol.epochs.digests import FORMAT_KEY, HISTORY_PREFIX
from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt, ObjectMissing, ObjectTooLarge, StoreError
from protocol.ids import ClusterName
from protocol.limits import MIB, TABLE_OBJECT_BYTES_MAX
from protocol.ports import PutResult
from protocol.postgres.pool import Pool
from protocol.postgres.receipts import receipts_for, report_object
from protocol.postgres.statements import STANDBY, UNSAFE, create_tables_sql, loses_commits
from protocol.postgres_url import without_secrets
from protocol.storage.names import check_key, check_prefix
from protocol.storage.remote_reads import RemoteReads
from protocol.system.disk_space import SERVER_UNAVAILABLE

# ruff: noqa: S608 - statements are made of constants

TABLE: Final = "cleancut_objects"
_SCHEMA: Final = create_tables_sql(
    TABLE,
    f"""
CREATE TABLE {TABLE} (cluster text COLLATE "C", key text COLLATE "C", data bytea NOT NULL, PRIMARY KEY (cluster, key));
-- Of bytes that the server has not compressed, it reads only the range that is asked for.
ALTER TABLE {TABLE} ALTER data SET STORAGE EXTERNAL""",
)
_FOUND: Final = f"""
SELECT {UNSAFE}, current_schema()::text,
  (SELECT nspname::text FROM pg_class JOIN pg_namespace AS n ON n.oid = relnamespace \
WHERE pg_class.oid = to_regclass('{TABLE}'))"""
_ROW: Final = "cluster = %(cluster)s AND key = %(key)s"
_UPSERT: Final = (
    f"INSERT INTO {TABLE} AS there VALUES (%(cluster)s, %(key)s, %(data)b) ON CONFLICT (cluster, key) DO UPDATE"
)
_PUT: Final = f"{_UPSERT} SET key = there.key WHERE there.data = excluded.data RETURNING xmax = 0"
_REPLACE: Final = f"{_UPSERT} SET data = excluded.data"
_DELETE: Final = f"DELETE FROM {TABLE} WHERE {_ROW}"
_READ: Final = f"""
SELECT pg_is_in_recovery(), length(data),
  CASE WHEN length(data) BETWEEN %(least)s AND %(most)s \
THEN substr(data, %(offset)s::integer + 1, %(length)s::integer) END
FROM (SELECT) AS one LEFT JOIN {TABLE} ON {_ROW}"""
_CONNECTIONS: Final = 2
_PAGE_KEYS: Final = 5000
_LIST: Final = f"""
SELECT pg_is_in_recovery(), array_agg(key ORDER BY key), array_agg(size ORDER BY key) FROM (
  SELECT key, length(data) AS size FROM {TABLE} WHERE cluster = %(cluster)s AND key >= %(start)s AND key < %(end)s
  ORDER BY key LIMIT %(most)s) AS page"""
_SIZES: Final = f"""
SELECT coalesce(sum(length(data)), 0), pg_total_relation_size('{TABLE}'),
  current_setting('autovacuum')::boolean AND current_setting('track_counts')::boolean FROM {TABLE}"""
BUCKET_DUE_BYTES: Final = 10 * 1024 * MIB
"""Size above which a bucket is advised: table data also goes through the WAL, to standbys, and into every dump."""
SLACK_BYTES: Final = 1024 * MIB
"""Bloat allowed beyond twice the live size before `doctor` warns that vacuum may be blocked."""
_BEYOND: Final = 2**30 - 1
"""Larger than any PostgreSQL value."""


class _Connections(Pool):
    """The connection pool shared by a process's stores with the same URL."""

    def __init__(self, url: str, *, writable: bool) -> None:
        super().__init__(url, setting="store", tables=[TABLE], size=_CONNECTIONS, reads_only=not writable)
        self.writing = threading.Lock()
        self.reading_history = threading.Semaphore(_CONNECTIONS)


_shared: WeakValueDictionary[tuple[str, bool, int], _Connections] = WeakValueDictionary()


class TableStore:
    """Objects of one cluster. Thread safe.

    Raises:
        ConfigError: The URL is wrong, the server would lose commits, or there is no table to read.
        StoreError: The server cannot be reached, or refuses us.
    """

    def __init__(self, url: str, cluster: ClusterName, *, writable: bool) -> None:
        self._pool = _shared.setdefault((url, writable, os.getpid()), _Connections(url, writable=writable))
        self._writable = writable
        self._given_url = url
        self.url = without_secrets(url)
        self.cluster = cluster
        self.distant = RemoteReads()
        unsafe, first, table_schema = self._pool.run(_FOUND)[0]
        if not writable and table_schema is None:
            raise ConfigError("store", f"{self.url} has no table {TABLE}: no epoch was ever written there")
        if writable and unsafe:
            raise ConfigError("store", f"{self.url}: {loses_commits(unsafe)}")
        if writable and table_schema not in {None, first}:
            # A new table would shadow the existing one, and using that could merge two separate clusters.
            which = f"{TABLE} is in the schema {table_schema}, but {first} comes first in the search_path"
            raise ConfigError(
                "store",
                f"{self.url}: {which}; add ?schema={table_schema} to use it, or ?schema={first} to start a new store",
            )
        if table_schema is None:
            self._pool.run(_SCHEMA)

    def put(self, key: str, data: bytes) -> PutResult:
        """Create an object. After a lost answer the result is `ALREADY_THERE`."""
        with self._writing("put", key, len(data)):
            rows = self._pool.run(_PUT, cluster=self.cluster, key=key, data=data)
            report_object(self._given_url, self._pool, self.cluster, key)
        if not rows:
            raise ObjectConflict("put", key, f"{self.url} already holds different content under this key")
        return PutResult.CREATED if rows[0][0] else PutResult.ALREADY_THERE

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object atomically."""
        with self._writing("replace", key, len(data)):
            self._pool.run_once(_REPLACE, cluster=self.cluster, key=key, data=data)

    def delete(self, key: str) -> None:
        """Remove an object; a missing one is fine."""
        for receipts in receipts_for(self._given_url):
            receipts.object_deleted(self.cluster, key)
        with self._writing("delete", key, 0):
            self._pool.run_once(_DELETE, cluster=self.cluster, key=key)

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object."""
        size, data = self._read(key, least=0, most=size_max, offset=0, length=size_max)
        if data is None:
            raise ObjectTooLarge.of(key, size, size_max)
        return data

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`."""
        assert offset >= 0, "a range begins in the object"
        assert length >= 0, "a range has a length"
        size, data = self._read(key, least=offset + length, most=_BEYOND, offset=offset, length=length)
        if data is None:
            raise ObjectCorrupt("get", key, f"{size} bytes are stored, too few to read {length} at offset {offset}")
        return data

    def size(self, key: str) -> int:
        """Bytes of an object."""
        return self._read(key, least=1, most=0, offset=0, length=0)[0]

    def list(self, prefix: str) -> Iterator[str]:
        """Keys that begin with `prefix`, sorted."""
        return (key for key, _ in self.list_sizes(prefix))

    def list_sizes(self, prefix: str) -> Iterator[tuple[str, int]]:
        """As `list`, with each object's bytes."""
        start = check_prefix(prefix)
        objects = dict[str, int]()
        while True:
            # "~" sorts behind all characters of keys, and " " before them.
            keys, sizes = self._query("list", prefix, _LIST, start=start, end=f"{prefix}~", most=_PAGE_KEYS)
            objects.update(zip(keys or (), sizes or (), strict=True))
            if len(keys or ()) < _PAGE_KEYS:
                return iter(objects.items())
            start = f"{keys[-1]} "

    def check_size(self) -> tuple[bool, str, str]:
        """Check the table's size. Return whether it is acceptable, a description, and a remedy."""
        live, on_disk, vacuums = self._pool.run(_SIZES)[0]
        summary = f"{TABLE} has {live // MIB:,} MiB of objects, and takes {on_disk // MIB:,} MiB"
        if live > BUCKET_DUE_BYTES:
            return False, summary, "move to a bucket: `cleancut store move s3://BUCKET/PREFIX`; or keep fewer epochs"
        if not vacuums:
            return (
                False,
                f"{summary}; the server does not vacuum",
                "set autovacuum=on and track_counts=on, or it only grows",
            )
        if on_disk > 2 * live + SLACK_BYTES:
            held = (
                "an old transaction or a replication slot may be blocking vacuum. If not, and it still grows, "
                "move to a bucket"
            )
            return False, summary, f"{held}. VACUUM FULL {TABLE} reclaims the space while no worker runs"
        return True, f"{summary}; move to a bucket at {BUCKET_DUE_BYTES // MIB:,} MiB", ""

    def _read(self, key: str, **numbers: int) -> tuple[int, bytes | None]:
        """The object's size; and the range, if that size is between ``least`` and ``most``."""
        bounded = {name: min(number, _BEYOND) for name, number in numbers.items()}
        size, data = self._query("get", key, _READ, key=check_key("get", key), **bounded)
        if size is None:
            raise ObjectMissing("get", key, f"no such object in {self.url}")
        return size, data

    def _query(self, operation: str, key: str, statement: str, /, **values: object) -> tuple[Any, ...]:
        queue = self._pool.reading_history if key.startswith(HISTORY_PREFIX) else nullcontext()
        with queue, self._wrap_errors(operation, key):
            (row,) = self._pool.run(statement, cluster=self.cluster, **values)
            if row[0] and self._writable:  # a pooler has changed the server behind the connection
                raise StoreError(operation, key, STANDBY, errno_name=SERVER_UNAVAILABLE)
        return row[1:]

    @contextmanager
    def _writing(self, operation: str, key: str, size: int) -> Iterator[None]:
        check_key(operation, key)
        if size > TABLE_OBJECT_BYTES_MAX:
            too_large = (
                f"{size} bytes, and a table takes {TABLE_OBJECT_BYTES_MAX} in one object: specify a bucket with store="
            )
            raise StoreError(operation, key, too_large, errno_name="EFBIG")
        with self._pool.writing, self._wrap_errors(operation, key):
            yield

    @contextmanager
    def _wrap_errors(self, operation: str, key: str) -> Iterator[None]:
        try:
            yield
        except StoreError as error:
            reason = f"{self._pool.where}: {error.reason}"
            raise StoreError(operation, key, reason, errno_name=error.errno_name, definite=False) from None


def clusters_in_table(url: str) -> list[str]:
    """The names of the clusters that have their store in a database."""
    with closing(_Connections(url, writable=False)) as pool:
        if pool.run(_FOUND)[0][2] is None:
            return []
        return [name for (name,) in pool.run(f"SELECT cluster FROM {TABLE} WHERE key = '{FORMAT_KEY}' ORDER BY 1")]
