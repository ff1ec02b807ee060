"""PostgreSQL and MariaDB of the tests' own, each on a free loopback port."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pymysql

from simulations.real.demo.ports import free_ports
from tests.prerequisites import program
from tests.redis_server import _die_with_parent

_USER = "nobody" if os.getuid() == 0 else None
"""Both servers refuse to run as root."""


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
            except (psycopg.OperationalError, pymysql.OperationalError):
                assert process.poll() is None, log.read_text()
                time.sleep(0.05)
        yield connect
    finally:
        process.send_signal(end_with)
        process.wait()


@contextmanager
def postgresql():
    """Gives a function that connects."""
    initdb, port = program("initdb"), free_ports(1)[0]
    with _folder() as folder:
        setup = [initdb, "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", "data"]
        subprocess.run(setup, user=_USER, cwd=folder, check=True, capture_output=True)
        command = [program("postgres"), "-D", "data", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", ""]
        connect = partial(psycopg.connect, host="127.0.0.1", port=port, user="postgres")
        with _running(command, folder, connect, signal.SIGQUIT):
            yield connect


@contextmanager
def mariadb():
    """Gives a function that connects. The server's character set is latin1."""
    server, port = program("mariadbd"), free_ports(1)[0]
    with _folder() as folder:
        command = [server, "--no-defaults", f"--datadir={folder}", f"--socket={folder}/socket", "--skip-grant-tables"]
        command += ["--bind-address=127.0.0.1", f"--port={port}", "--innodb-log-file-size=8M", "-C", "latin1"]
        connect = partial(pymysql.connect, host="127.0.0.1", port=port)
        with _running(command, folder, connect, signal.SIGKILL):
            with connect() as connection:
                connection.cursor().execute("CREATE DATABASE shop")
            yield partial(connect, database="shop")
