"""The database side of ``cleancut move``: fences a cluster's logs, copies them, and prepares them for recovery.

A *gap* is a period whose steps may have run without a surviving record, as after a restore from a backup.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from contextlib import aclosing, closing
from typing import TYPE_CHECKING, Final

from participant.effects.coverage import IN_DATABASE, SHARED
from participant.runtime.persistence.disk.folder import LocalFolder, read_redirect
from participant.runtime.persistence.epochs.initial_state import BEGINNING_NAME, InitialState
from participant.runtime.persistence.folder_owner import owners_of
from participant.runtime.persistence.postgres.database import OF_CLUSTER, Database
from participant.runtime.persistence.postgres.folder import MOVING_NAME
from protocol.errors import ConfigError, Refused
from protocol.ids import ClusterIdentity
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

# ruff: noqa: S608 - statements are made of constants

_CLUSTER: Final = "cluster = split_part(%(log)s, '/', 1)"
_FENCE: Final = (
    f"UPDATE cleancut_logs SET writer = 'move', commits = commits + 1 WHERE {OF_CLUSTER} AND writer NOT IN ('', 'move')"
)
_COMPLETE_LOGS: Final = f"""
SELECT split_part(log, '/', 2) FROM cleancut_logs WHERE {OF_CLUSTER} AND writer <> ''
AND log NOT IN (SELECT log FROM cleancut_files WHERE name = '{MOVING_NAME}')"""
_HAS_TABLES: Final = "SELECT to_regclass('cleancut_ledgers') IS NOT NULL"
_NAME: Final = "SELECT data FROM cleancut_files WHERE log = %(log)s AND name = 'move'"
_PAGE_BYTES: Final = 8 * MIB


def name_of_move(url: str, cluster: str) -> str:
    """What `begin_move` has returned for this database; "": it was not called. Writes nothing."""
    with closing(Database(url, f"{cluster}/", reads_only=True)) as database:
        rows = database.run(_NAME) if database.run(_HAS_TABLES)[0][0] else []
    return rows[0][0].decode() if rows else ""


def begin_move(url: str, cluster: str) -> str:
    """Insert a log row that stops workers from creating a cluster here, and return a unique name for the move."""
    with closing(Database(url, f"{cluster}/")) as database:
        name = secrets.token_hex(8).encode()
        database.run("INSERT INTO cleancut_files VALUES (%(log)s, 'move', %(name)b) ON CONFLICT DO NOTHING", name=name)
    return name_of_move(url, cluster)


def available_logs(paths: Collection[Path], cluster: str, identity: str, *urls: str) -> set[str]:
    """Combine `held_in` over folders and databases. Also raises `Refused` if a log exists in two locations."""
    names = {name for url in urls if url for name in held_in(url, cluster, identity)}
    for path in paths:
        if (redirect := read_redirect(path)) is None:
            with closing(LocalFolder(path.parent, path.name)) as folder:
                owners = owners_of(folder)
            if owners and identity not in owners:
                raise Refused("exists", f"{path} belongs to another cluster: move it away")
            if path.name in names:
                raise Refused("exists", f"{path} is a second log of {path.name}: move the obsolete one away")
        if redirect is None or not redirect.whole:
            names.add(path.name)
    return names


def held_in_redis(url: str, cluster: str, identity: str) -> set[str]:
    """Return the name of the Redis effect ledger. Raises `ConfigError` if Redis has none for this cluster."""
    from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects

    async def check() -> set[str]:
        async with aclosing(RedisEffects(url, cluster=cluster, identity=lambda: ClusterIdentity(cluster))) as ledger:
            if identity not in await ledger.identities():
                raise ConfigError("--redis", f"{ledger.shown} has no effect ledger of this cluster")
        return {SHARED}

    return asyncio.run(check())


def held_in(url: str, cluster: str, identity: str) -> set[str]:
    """Return the names of the complete logs in a database, and of the effect ledgers merged into it. Read-only.

    Raises:
        Refused: They are those of another cluster with this name.
    """
    with closing(Database(url, f"{cluster}/", reads_only=True)) as database:
        if not database.run(_HAS_TABLES)[0][0]:
            return set()
        if (owners := database.owners()[0]) and identity not in owners:
            raise Refused("exists", f"{database.where} has the logs of another cluster named {cluster}")
        rows = database.run(f"{_COMPLETE_LOGS} UNION SELECT unnest(names) FROM cleancut_ledgers WHERE {_CLUSTER}")
        return {name for (name,) in rows}


def option_for(ledger: str) -> str:
    """Return the CLI option that moves this effect ledger, or "" if it moves with a participant's log."""
    if ledger == SHARED:
        return "--redis"
    return "--log" if ledger.startswith(IN_DATABASE) else ""


def move_rows(source: str, url: str, cluster: str, identities: Collection[str]) -> None:
    """Fence a cluster's logs in another database, and copy them with the steps of these identities. Deletes nothing."""
    name = f"{cluster}/"
    with closing(Database(source, name, reads_only=True)) as old, closing(Database(url, name)) as new:
        old.run(_FENCE)
        _copy(old, new, "cleancut_records", "log, part, last, commit", OF_CLUSTER)
        _copy(old, new, "cleancut_files", "log, name", f"{OF_CLUSTER} AND name <> 'move'")
        for identity in identities:
            _copy(old, new, "cleancut_steps", "ledger, token", "ledger = %(identity)s", identity=identity)
        # Ledger and log rows are copied last, because `held_in` takes them as proof that the copy is complete.
        _copy(old, new, "cleancut_ledgers", "cluster", _CLUSTER, size="0")
        for names, gap in old.run(f"SELECT names, gap FROM cleancut_ledgers WHERE {_CLUSTER}"):
            # Logs from disks may have come first, and made a ledger.
            new.run(f"UPDATE cleancut_ledgers SET gap = %(gap)s WHERE {_CLUSTER} AND gap = ''", gap=gap)
            for ledger_name in names:
                new.record_import(ledger_name)
        new.run(f"DELETE FROM cleancut_logs WHERE {OF_CLUSTER} AND writer = '' AND log <> %(log)s")
        _copy(old, new, "cleancut_logs", "log", OF_CLUSTER, size="0")


def _copy(
    old: Database, new: Database, table: str, key: str, ours: str, size: str = "length(data)", **values: str
) -> None:
    """Copy a table page by page. The source is fenced, so rows from an earlier attempt are still correct."""
    after = ""
    while rows := old.run(
        f"""SELECT to_json(page)::text FROM (
          SELECT *, coalesce(sum({size}) OVER (ORDER BY {key} \
ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING), 0) AS before
          FROM (SELECT * FROM {table} WHERE {ours} {after} ORDER BY {key} LIMIT 1000) AS next
        ) AS page WHERE before < {_PAGE_BYTES} ORDER BY {key}""",
        **values,
    ):
        insert = (
            f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, %(rows)s) ON CONFLICT DO NOTHING"
        )
        new.run(insert, rows=f"[{','.join(row for (row,) in rows)}]")
        last = json.loads(rows[-1][0])
        columns = key.split(", ")
        values |= {f"last_{column}": last[column] for column in columns}
        after = f"AND ({key}) > ({', '.join(f'%(last_{column})s' for column in columns)})"


def leave_to_recovery_workers(url: str, cluster: str) -> None:
    """Fence all logs for recovery workers. Those from a disk get an empty initial state, so the program's is used."""
    with closing(Database(url, f"{cluster}/")) as database:
        database.run(_FENCE)
        database.run(
            f"INSERT INTO cleancut_files SELECT log, '{BEGINNING_NAME}', %(data)b FROM cleancut_logs "
            f"WHERE {OF_CLUSTER} AND writer <> '' ON CONFLICT DO NOTHING",
            data=InitialState({}, {}).encode(),
        )
