"""A temporary PostgreSQL server for fixtures that contain a database dump."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from compat.support.network import free_ports
from compat.support.waiting import until

IN_PLACE = """
SET search_path = cleancut, public;
UPDATE cleancut_mark SET written = DEFAULT, mark = jsonb_set(mark::jsonb, '{site}', jsonb_build_object(
  'system', (SELECT system_identifier FROM pg_control_system()), 'timeline', 1, 'table', tableoid::bigint,
  'database', (SELECT oid::bigint FROM pg_database WHERE datname = current_database()),
  'started', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint))::text"""
"""Marks a loaded dump as written on this server, so that Cleancut sees an in-place upgrade and not a copy."""


def find_postgresql() -> Path | None:
    """Return the folder with PostgreSQL's executables, if it is installed."""
    candidates = [shutil.which("initdb"), *sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)]
    return next((Path(path).resolve().parent for path in candidates if path), None)


@contextlib.contextmanager
def temporary_database(programs: Path) -> Iterator[str]:
    """Run an empty server on loopback, and yield its URL."""
    import psycopg

    user = "nobody" if os.getuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="compat-") as folder, tempfile.TemporaryFile() as log:
        if user:
            shutil.chown(folder, user)
        options: dict[str, Any] = {"user": user, "cwd": folder, "stdout": log, "stderr": log}
        subprocess.run(
            [programs / "initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-U", "desk", "data"], check=True, **options
        )
        (port,) = free_ports(1)
        url = f"postgresql://desk@127.0.0.1:{port}/postgres"
        server = subprocess.Popen(
            [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", str(port), "-k", ""], **options
        )

        def answers() -> bool:
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(url):
                return True
            return False

        try:
            assert until(answers), "PostgreSQL does not start"
            yield url
        finally:
            server.send_signal(signal.SIGQUIT)
            server.wait()


def load_dump(url: str, dump: Path, *, in_place: bool) -> None:
    """Load a dump. With `in_place`, Cleancut treats the result as the original database."""
    import psycopg

    with psycopg.connect(url) as connection:
        connection.execute(dump.read_bytes())
    if in_place:
        with psycopg.connect(url) as connection:
            connection.execute(IN_PLACE)


def dump_database(programs: Path, url: str) -> str:
    """Dump a database as plain SQL without psql commands, so that any client can load it."""
    options = ["--inserts", "--no-owner", "--no-privileges", "--no-comments"]
    dumped = subprocess.run([programs / "pg_dump", *options, url], capture_output=True, text=True, check=True).stdout
    return "".join(line for line in dumped.splitlines(keepends=True) if line[0] != "\\")
