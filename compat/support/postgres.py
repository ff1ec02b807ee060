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


def dump_database(programs: Path, url: str) -> str:
    """Dump a database as plain SQL without psql commands, so that any client can load it."""
    options = ["--inserts", "--no-owner", "--no-privileges", "--no-comments"]
    dumped = subprocess.run([programs / "pg_dump", *options, url], capture_output=True, text=True, check=True).stdout
    return "".join(line for line in dumped.splitlines(keepends=True) if line[0] != "\\")
