"""Starts PostgreSQL and MariaDB for tests, each on a free loopback port."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pymysql

from simulations.processes.demo.ports import free_ports
from tests.support.prerequisites import program
from tests.support.servers.redis_server import _die_with_parent
from tests.support.waiting import block_until

_USER = "nobody" if os.getuid() == 0 else None
"""The servers refuse to run as root."""


@contextmanager
def _folder():
    with tempfile.TemporaryDirectory() as folder:
        if _USER:
            shutil.chown(folder, _USER)
        yield folder


@contextmanager
def _running(command, folder, connect, end_with):
    log = Path(folder, "log")
    with log.open("wb") as out:
        process = subprocess.Popen(command, user=_USER, cwd=folder, stdout=out, stderr=out, preexec_fn=_die_with_parent)  # noqa: PLW1509
    try:
        while True:
            try:
                connect().close()
                break
            except psycopg.OperationalError, pymysql.OperationalError:
                assert process.poll() is None, log.read_text()
                time.sleep(0.05)
        yield connect
    finally:
        process.send_signal(end_with)
        process.wait()


class PostgreSQL:
    """A real server with its data in a folder. It can crash and restart. With `primary`, it is a standby."""

    def __init__(self, folder, primary=None):
        self.data = Path(folder, "data")
        self.port = free_ports(1)[0]
        self.connect = partial(psycopg.connect, host="127.0.0.1", port=self.port, user="postgres")
        self._running = ExitStack()
        setup = [program("initdb"), "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", "data"]
        if primary is not None:
            source = f"host=127.0.0.1 port={primary.port} user=postgres"
            setup = [
                program("pg_basebackup"),
                "--no-sync",
                "--no-manifest",
                "-R",
                "-c",
                "fast",
                "-d",
                source,
                "-D",
                "data",
            ]
        subprocess.run(setup, user=_USER, cwd=folder, check=True, capture_output=True)

    def start(self, *options):
        command = [program("postgres"), "-D", "data", "-h", "127.0.0.1", "-p", str(self.port), "-k", "", *options]
        self._running.enter_context(_running(command, self.data.parent, self.connect, signal.SIGQUIT))

    def shut_down(self):
        """Stop gracefully, which sends all commits to the standbys first."""
        pid_file = self.data / "postmaster.pid"
        os.kill(int(pid_file.read_text().split()[0]), signal.SIGINT)
        block_until(lambda: not pid_file.exists())
        self._running.close()

    def crash(self):
        self._running.close()


@contextmanager
def postgresql_server(*options, standby_of=None):
    with _folder() as folder:
        server = PostgreSQL(folder, standby_of)
        server.start(*options)
        try:
            yield server
        finally:
            server.crash()


@contextmanager
def postgresql():
    """Yield a function that connects."""
    with postgresql_server("-F") as server:
        yield server.connect


@contextmanager
def pgbouncer(server, schema, database="postgres"):
    """Yield the URL of a pooler in transaction mode, whose clients share two server connections."""
    port = free_ports(1)[0]
    with _folder() as folder:
        Path(folder, "pgbouncer.ini").write_text(
            f"[databases]\nteam = host=127.0.0.1 port={server.port} dbname={database} user=postgres "
            f"connect_query='SET search_path = {schema}'\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
            "unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 2\n"
            "server_round_robin = 1\n"
        )
        url = f"postgresql://postgres@127.0.0.1:{port}/team"
        with _running([program("pgbouncer"), "pgbouncer.ini"], folder, partial(psycopg.connect, url), signal.SIGKILL):
            yield url


@contextmanager
def mariadb():
    """Yield a function that connects. The server's character set is latin1."""
    server = program("mariadbd")
    port = free_ports(1)[0]
    with _folder() as folder:
        command = [server, "--no-defaults", f"--datadir={folder}", f"--socket={folder}/socket", "--skip-grant-tables"]
        command += ["--bind-address=127.0.0.1", f"--port={port}", "--innodb-log-file-size=8M", "-C", "latin1"]
        connect = partial(pymysql.connect, host="127.0.0.1", port=port)
        with _running(command, folder, connect, signal.SIGKILL):
            with connect() as connection:
                connection.cursor().execute("CREATE DATABASE shop")
            yield partial(connect, database="shop")
