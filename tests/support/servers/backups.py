"""Dumps, restores, promotes and upgrades the real PostgreSQL servers of `databases`, as an operator would.

`new_database` and `url_of` use the unprivileged role ``team``. `sql` runs as the superuser.
"""

import itertools
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.prerequisites import program
from tests.support.servers import databases
from tests.support.waiting import block_until

_names = itertools.count()


def thorough(*values):
    """Return the values as pytest parameters marked `thorough`."""
    return [pytest.param(value, marks=pytest.mark.thorough) for value in values]


def sql(server, statement, database="postgres"):
    with server.connect(dbname=database, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.description and cursor.fetchall()


def new_database(server, options=""):
    if not sql(server, "SELECT 1 FROM pg_roles WHERE rolname = 'team'"):
        sql(server, "CREATE ROLE team LOGIN")
    name = f"team{next(_names)}"
    sql(server, f"CREATE DATABASE {name} OWNER team {options}")
    return name


def url_of(database, *servers):
    return f"postgresql://team@{','.join(f'127.0.0.1:{server.port}' for server in servers)}/{database}"


def dump(url, *options):
    return subprocess.run([program("pg_dump"), "-Fc", *options, url], check=True, stdout=subprocess.PIPE).stdout


def restore(url, dumped, *options):
    subprocess.run([program("pg_restore"), "-d", url, *options], check=True, input=dumped)


def await_standby(primary, standby):
    ((position,),) = sql(primary, "SELECT pg_current_wal_flush_lsn()::text")
    block_until(lambda: sql(standby, f"SELECT pg_last_wal_replay_lsn() >= '{position}'")[0][0])


def make_synchronous(primary):
    sql(primary, "ALTER SYSTEM SET synchronous_standby_names = '*'")
    sql(primary, "SELECT pg_reload_conf()")
    block_until(lambda: sql(primary, "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))


def promote(standby):
    assert sql(standby, "SELECT pg_promote()")[0][0]


@contextmanager
def upgraded(server):
    """Shut a server down, and start the result of pg_upgrade on its port."""
    server.shut_down()
    with databases._folder() as folder:
        new = databases.PostgreSQL(folder)
        binaries = Path(program("postgres")).resolve().parent
        command = [binaries / "pg_upgrade", "-b", binaries, "-d", server.data, "-D", new.data, "-U", "postgres"]
        subprocess.run(command, user=databases._USER, cwd=folder, check=True)
        new.port = server.port
        new.connect = server.connect
        new.start()
        try:
            yield new
        finally:
            new.crash()


@contextmanager
def base_backup(server):
    """Yield a physical copy of a server. It is not running, and starts as a primary."""
    with databases._folder() as folder:
        backup = databases.PostgreSQL(folder, server)
        (backup.data / "standby.signal").unlink()
        try:
            yield backup
        finally:
            backup.crash()


def put_files_back(server, backup, *, until=""):
    """Start a backup in the server's place. With `until`, it replays the server's log up to that restore point."""
    server.crash()
    old = server.data.with_name("old")
    shutil.rmtree(old, ignore_errors=True)
    server.data.rename(old)
    backup.data.rename(server.data)
    options = []
    if until:
        (server.data / "recovery.signal").touch()
        shutil.chown(server.data / "recovery.signal", old.owner())
        options = [
            f"--restore-command=cp {old}/pg_wal/%f %p",
            f"--recovery-target-name={until}",
            "--recovery-target-action=promote",
        ]
    server.start(*options)
    block_until(lambda: not sql(server, "SELECT pg_is_in_recovery()")[0][0])
