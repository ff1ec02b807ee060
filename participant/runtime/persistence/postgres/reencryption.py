"""Encrypts all existing rows of a cluster's logs with one key, for ``cleancut keys encrypt`` and for a start.

Workers may be running. A row keeps its content and its version, and is replaced only if it still has the bytes that
were read. So no writer is fenced, no change is undone, and the rewrite can be killed at any point and run again.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.logs.encryption import reencrypted
from participant.runtime.persistence.disk.folder import ENCRYPTED_FILES
from participant.runtime.persistence.postgres.database import OF_CLUSTER, Database
from participant.runtime.persistence.reencryption import KEY_FILE, Reencrypted, reencrypted_file
from protocol.data_format import DATA_FORMAT
from protocol.errors import ObjectCorrupt
from protocol.limits import MIB
from protocol.system.folder import WORKSPACES_NAME

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.storage.encrypted import Key

# ruff: noqa: S608 - statements are made of constants

PAGE_ROWS: Final = 1_000
_PAGE_BYTES: Final = 8 * MIB
_CLUSTER: Final = "split_part(%(log)s, '/', 1)"
_RAISE_FORMAT: Final = f"UPDATE cleancut_logs SET format = {DATA_FORMAT} WHERE {OF_CLUSTER} AND format < {DATA_FORMAT}"
_FENCED_LEDGERS: Final = f"SELECT jsonb_object_keys(fences) FROM cleancut_ledgers WHERE cluster = {_CLUSTER}"
_READ_KEY: Final = f"SELECT data FROM cleancut_files WHERE log = {_CLUSTER} || '/' AND name = '{KEY_FILE}'"
_WRITE_KEY: Final = f"""
INSERT INTO cleancut_files VALUES ({_CLUSTER} || '/', '{KEY_FILE}', %(data)b)
ON CONFLICT (log, name) DO UPDATE SET data = excluded.data"""


class _Table(NamedTuple):
    name: str
    primary_key: dict[str, str]
    """Its columns, with their types."""
    where: str
    """Selects the cluster's rows that may lack the key."""
    has_checksum: bool = True


_OTHER_KEY: Final = "data <> '' AND substr(data, 1, octet_length(%(prefix)b)) <> %(prefix)b"
_RECORDS: Final = _Table(
    "cleancut_records",
    {"log": "text", "part": "smallint", "last": "bigint", "commit": "bigint"},
    f"{OF_CLUSTER} AND {_OTHER_KEY}",
)
_STEPS: Final = _Table(
    "cleancut_steps", {"ledger": "text", "token": "text"}, f"ledger = ANY(%(ledgers)s) AND {_OTHER_KEY}"
)
_FILES: Final = _Table(
    "cleancut_files",
    {"log": "text", "name": "text"},
    f"{OF_CLUSTER} AND (name = ANY(%(files)s) OR starts_with(name, '{WORKSPACES_NAME}/'))",
    has_checksum=False,
)


def is_of_this_release(database: Database) -> bool:
    """Whether earlier releases are locked out already, so that none of them can be running."""
    return database.owners()[1] == DATA_FORMAT


def catch_up(database: Database, key: Key) -> None:
    """At a start, encrypt the rows if ``cleancut keys encrypt`` was not told of them. Raises like `reencrypt_rows`.

    An earlier release's rows are left for the next start: if this one is refused, that release must still open them.
    """
    if is_of_this_release(database) and database.run(_READ_KEY) != [(key.id.encode(),)]:
        done = Reencrypted()
        reencrypt_rows(database, key, done)
        done.report(database.where)


def reencrypt_rows(database: Database, key: Key, done: Reencrypted) -> None:
    """Encrypt the records, steps and files of all logs of a cluster. Blocks.

    It locks out earlier releases, which would take the rows for damaged.

    Raises:
        StoreError: The server fails, or a key is missing.
    """
    damaged_before = len(done.damaged)
    database.run(_RAISE_FORMAT)
    ledgers = {*(database.owners()[0] or ()), *(ledger for (ledger,) in database.run(_FENCED_LEDGERS))}
    values = {"prefix": key.prefix, "ledgers": sorted(ledgers), "files": list(ENCRYPTED_FILES)}
    for table in (_RECORDS, _STEPS, _FILES):
        for page in _pages(database, table, values):
            changes = []
            for checksum, old, *row_key in page:
                where = f"{database.where} ({table.name}: {', '.join(map(str, row_key))})"
                with done.unless_damaged(where):
                    if table is _FILES:
                        new = reencrypted_file(row_key[1], old, key, where)
                    elif zlib.crc32(old) == checksum:
                        new = reencrypted(old, key, where)
                    else:
                        raise ObjectCorrupt("get", where, "checksum mismatch")
                    if new != old:
                        changes.append((old, new, zlib.crc32(new), *row_key))
            _replace(database, table, changes)
            done.rewritten += len(changes)
    if len(done.damaged) == damaged_before:
        database.run(_WRITE_KEY, data=key.id.encode())


def _pages(database: Database, table: _Table, values: dict[str, Any]) -> Iterator[list[tuple[Any, ...]]]:
    """Yield the checksum, the data and the primary key of each row, page by page."""
    columns = ", ".join(table.primary_key)
    later = f"AND ({columns}) > ({', '.join(f'%(after_{column})s' for column in table.primary_key)})"
    after: dict[str, Any] = {}
    while rows := database.run(
        f"""SELECT {"checksum" if table.has_checksum else "NULL"}, data, {columns} FROM (
          SELECT *, sum(octet_length(data)) OVER (ORDER BY {columns}) - octet_length(data) AS ahead FROM (
            SELECT * FROM {table.name} WHERE {table.where} {later if after else ""} ORDER BY {columns} LIMIT {PAGE_ROWS}
          ) AS page
        ) AS sized WHERE ahead < {_PAGE_BYTES} ORDER BY {columns}""",
        **values,
        **after,
    ):
        yield rows
        after = {f"after_{column}": value for column, value in zip(table.primary_key, rows[-1][2:], strict=True)}


def _replace(database: Database, table: _Table, changes: list[tuple[Any, ...]]) -> None:
    """Apply changes, which have the old data, the new data, its checksum and the primary key, in one statement."""
    if not changes:
        return
    types = {"old": "bytea", "new": "bytea", "checksum": "bigint", **table.primary_key}
    arrays = ", ".join(f"%(all_{column})s::{sql_type}[]" for column, sql_type in types.items())
    same_row = " AND ".join(f"stored.{column} = change.{column}" for column in table.primary_key)
    checksum = ", checksum = change.checksum" if table.has_checksum else ""
    database.run(
        f"""UPDATE {table.name} AS stored SET data = change.new{checksum}
        FROM unnest({arrays}) AS change ({", ".join(types)}) WHERE {same_row} AND stored.data = change.old""",
        **{f"all_{column}": list(values) for column, values in zip(types, zip(*changes, strict=True), strict=True)},
    )
