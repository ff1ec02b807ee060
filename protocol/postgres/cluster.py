"""The cluster's row in the database: its name, secret, store and worker addresses.

A schema holds one cluster, and anyone who can read the row has operator rights. Each worker publishes its API address
in a *seat* row. `coordinator.election` describes how the rows change. All functions block and raise `StoreError`.
"""

from __future__ import annotations

import logging
import secrets  # noqa: TID251 - only drivers found a cluster
import zlib
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.data_format import DATA_FORMAT, too_new
from protocol.errors import ConfigError, StoreError
from protocol.ids import ClusterName, cluster_name
from protocol.keys import ClusterKeys
from protocol.limits import LEAD_NS, LEADERS_SEATS_MAX, SEAT_NS, SEATS_LISTED_MAX, SECRET_BYTES_MIN
from protocol.postgres import own_schema
from protocol.postgres.statements import create_tables_sql
from protocol.postgres.witness import TABLE, Witness, first_mark
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    import ssl

    from protocol.postgres.pool import Pool

log = logging.getLogger("cleancut.service")

# ruff: noqa: S608 - statements are made of constants

VARIABLE: Final = "CLEANCUT_DATABASE"
DEFAULT_NAME: Final = "cleancut"
TABLES: Final = ("cleancut_cluster", "cleancut_commands", "cleancut_seats", "cleancut_mark")
SCHEMA: Final = create_tables_sql(
    "cleancut_cluster",
    f"""{TABLE}
CREATE TABLE cleancut_commands (number bigint PRIMARY KEY, entry text NOT NULL);
CREATE TABLE cleancut_seats (id text PRIMARY KEY, url text NOT NULL, seen timestamptz NOT NULL) WITH (fillfactor = 50);
CREATE TABLE cleancut_cluster (
  one boolean PRIMARY KEY DEFAULT true CHECK (one), format integer NOT NULL, name text NOT NULL, secret bytea NOT NULL,
  store text NOT NULL, term bigint NOT NULL DEFAULT 0, holder text NOT NULL DEFAULT '', beat bigint NOT NULL DEFAULT 0,
  url text NOT NULL DEFAULT '', last bigint NOT NULL DEFAULT 0, chain bigint NOT NULL DEFAULT 0,
  dumped bigint NOT NULL DEFAULT 0, dump_sum bigint NOT NULL, renewed timestamptz NOT NULL DEFAULT now(), \
dump text NOT NULL
) WITH (fillfactor = 10);""",
)
"""Server timestamps only select which addresses to try. No lease depends on them."""
SEAT_IS_FRESH: Final = f"seen > now() - interval '{3 * SEAT_NS / 1e9} s'"
_SEATS: Final = f"SELECT url FROM cleancut_seats WHERE {SEAT_IS_FRESH} ORDER BY seen DESC"
LEADERS_SEATS: Final = f"ARRAY({_SEATS} LIMIT {LEADERS_SEATS_MAX})"
SEATS: Final = f"ARRAY({_SEATS} LIMIT {SEATS_LISTED_MAX})"
_HAS_TABLE: Final = "SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = %(table)s"
_READ: Final = f"""
SELECT format, name, secret, store, CASE WHEN renewed > now() - interval '{LEAD_NS / 1e9} s' THEN url ELSE '' \
END, {SEATS}
FROM cleancut_cluster"""
_CREATE: Final = f"""
WITH founded AS (
  INSERT INTO cleancut_cluster (format, name, secret, store, dump, dump_sum)
  VALUES ({DATA_FORMAT}, %(name)s, %(secret)b, %(store)s, %(dump)s, %(dump_sum)s) \
ON CONFLICT (one) DO NOTHING RETURNING one
) INSERT INTO cleancut_mark SELECT one, %(mark)s FROM founded \
ON CONFLICT (one) DO UPDATE SET mark = excluded.mark, written = DEFAULT"""
_INDEXED: Final = (
    "SELECT tablename, hasindexes FROM pg_tables WHERE schemaname = current_schema() AND tablename ^@ 'cleancut_'"
)
"""Restoring a dump creates the indexes last, so they show whether it has finished."""
_LOG_TABLES: Final = tuple(f"cleancut_{name}" for name in ("logs", "records", "files", "ledgers", "steps"))


class Cluster(msgspec.Struct, frozen=True):
    """The row, as it was read."""

    name: ClusterName
    secret: bytes
    store: str
    """The store's URL; empty if the store is in this database."""
    leader: str = ""
    """``https://host:port`` of the leader's API; empty if there seems to be no leader."""
    urls: tuple[str, ...] = ()
    """The leader's URL, plus some workers that forward requests. Recently exited workers may be included."""
    is_copy: bool = False
    """It runs in dry-run beside its original, with the same identity."""
    format: int = DATA_FORMAT

    def __repr__(self) -> str:
        return f"Cluster({self.name})"

    @property
    def keys(self) -> ClusterKeys:
        """The keys derived from the secret."""
        return ClusterKeys.from_secret(self.secret)

    @property
    def authority(self) -> str:
        """The certificate that has signed those of all workers, as PEM."""
        from protocol.host_certificates import authority

        return authority(self.keys)

    def require_known_format(self, where: str) -> None:
        """Raise `ConfigError` if a later version has written the cluster's data."""
        if self.format > DATA_FORMAT:
            raise ConfigError("database", too_new(where, self.format))

    def trust(self) -> ssl.SSLContext:
        """TLS settings that accept the workers of this cluster, and nobody else."""
        import ssl

        return ssl.create_default_context(cadata=self.authority)


def has_table(pool: Pool, table: str) -> bool:
    """Whether the table exists in the first ``search_path`` schema, so staging never falls back to production."""
    return bool(pool.run(f"SELECT EXISTS ({_HAS_TABLE})", table=table)[0][0])


def require_complete_tables(pool: Pool) -> None:
    """Raise `StoreError` if a restore of the tables is in progress, or has left some out."""
    indexed = {row[0]: row[1] for row in pool.run(_INDEXED)}
    for together in (TABLES, _LOG_TABLES, ("cleancut_objects",)):
        if indexed.keys() & together and (lacking := [name for name in together if not indexed.get(name)]):
            reason = f"the table {lacking[0]} is missing, or has no index yet: let the restore finish, with all tables"
            raise StoreError("open", pool.where, reason, errno_name=SERVER_UNAVAILABLE)


def read_cluster(pool: Pool, *, any_format: bool = False) -> Cluster | None:
    """Read the database's cluster, or return None if it has none. Creates nothing.

    A copied database has its original's addresses, secret and store. To avoid exposing them, this raises like
    `Witness.check`.

    `any_format` is for callers that only look for the workers' API. Every format keeps what they read.
    """
    if (cluster := read_unchecked(pool, any_format=any_format)) is None:
        return None
    mark = Witness(pool).check(allow_pending=True).now.mark
    # Once more, since a copy may have been given its own store and addresses in between.
    if mark.dry_run and (cluster := read_unchecked(pool, any_format=any_format)) is not None:
        return msgspec.structs.replace(cluster, is_copy=True)
    return cluster


def read_unchecked(pool: Pool, *, any_format: bool = False) -> Cluster | None:
    """Read the row without checking whether the database is a copy. Raises `ConfigError` for a newer format."""
    if not has_table(pool, "cleancut_cluster") or not (rows := pool.run(_READ)):
        return None
    version, name, secret, store, leader, seats = rows[0]
    urls = tuple(dict.fromkeys(filter(None, (leader, *seats))))
    cluster = Cluster(cluster_name(name), secret, store, leader, urls, format=version)
    if not any_format:
        cluster.require_known_format(pool.where)
    return cluster


def replace_secret(pool: Pool, old: bytes, new: bytes) -> bool:
    """Give the cluster a new secret. Returns False, and changes nothing, if it has neither of the two."""
    statement = "UPDATE cleancut_cluster SET secret = %(new)b WHERE secret IN (%(old)b, %(new)b) RETURNING one"
    return bool(pool.run(statement, old=old, new=new))


def create_own_schema(pool: Pool) -> None:
    """Give a new cluster a schema of its own, unless one is chosen or has tables. Call this before creating any."""
    survey = pool.survey()
    if survey is None or survey.is_final:
        return
    pool.run(own_schema.CREATE)
    schema, role = pool.run("SELECT current_schema()::text, quote_ident(current_user)")[0]
    if schema != own_schema.NAME:
        log.warning(
            "%s: this role may not create the schema %s, so the cluster's tables go into %s, where a migration tool "
            "may drop them. Exclude the cleancut_* tables from migrations, or run "
            "CREATE SCHEMA %s AUTHORIZATION %s before the first start",
            pool.where,
            own_schema.NAME,
            schema,
            own_schema.NAME,
            role,
        )


def create_cluster(pool: Pool, name: str = "", store: str = "", secret: bytes | None = None, dump: str = "") -> Cluster:
    """Create the tables and the cluster, with `dump` as its ledger.

    If another process won the race, return its cluster.
    """
    name = cluster_name(name or DEFAULT_NAME)
    secret = secret or secrets.token_bytes(SECRET_BYTES_MIN)
    create_own_schema(pool)
    pool.run(SCHEMA)
    require_complete_tables(pool)
    pool.run(
        _CREATE,
        mark=first_mark(pool),
        name=name,
        secret=secret,
        store=store,
        dump=dump,
        dump_sum=zlib.crc32(dump.encode()),
    )
    if (cluster := read_cluster(pool)) is None:
        raise StoreError("open", pool.where, "the cluster's row was deleted during creation")
    return cluster
