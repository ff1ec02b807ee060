"""PostgreSQL servers for chaos runs. They listen on loopback, or in the run's isolated network namespace."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from simulations.processes.chaos.network import ROUTER, program
from simulations.processes.demo import children
from simulations.processes.demo.cluster import POLL_SECONDS, READY_SECONDS, ClusterFailed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

URL: Final = f"postgresql://postgres@{ROUTER}:5432/postgres"
_PORTS: Final = 5432, 5433
_USER: Final = "nobody" if os.getuid() == 0 else None
"""The server refuses to run as root."""
_WAIT_FOR_STANDBY: Final = """DO $$ BEGIN
    WHILE NOT EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming') LOOP
        PERFORM pg_sleep(0.1), pg_stat_clear_snapshot();
    END LOOP;
END $$"""


@asynccontextmanager
async def database(folder: Path) -> AsyncIterator[children.Child]:
    """Run a server. Its OS user cannot access `folder`, so its data is moved there only at the end."""
    log = folder / "logs" / "postgres.log"
    with tempfile.TemporaryDirectory(prefix="cleancut-chaos-postgres-") as directory:
        shutil.chown(directory, _USER or os.getuid())
        data = f"{directory}/postgres"
        await _init_data_directory(data, log)
        command = [program("postgres"), "-D", data, "-h", ROUTER, "-p", "5432", "-k", ""]
        server = await children.start("postgres", command, log=log, user=_USER)
        try:
            await _wait_ready(server)
            yield server
        finally:
            await crash(server)
            shutil.move(data, folder)


class Pair:
    """A primary and its standby. They swap roles with each failover or switchover."""

    def __init__(self, directory: str, log: Path, host: str, ports: Sequence[int], *, synchronous: bool) -> None:
        self._home = directory
        self._log = log
        self._host = host
        self._synchronous = synchronous
        self.primary, self._standby = ports
        self.url = f"postgresql://team@{host}:{self.primary},{host}:{self._standby}/team"
        self.servers: dict[int, children.Child] = {}
        """The running servers, by port."""

    async def start(self) -> None:
        """Start both servers, and create an unprivileged role with its own database."""
        await _init_data_directory(f"{self._home}/{self.primary}", self._log)
        await self._serve(self.primary)
        await self.add_standby()
        await self._ask("psql", "-c", "CREATE ROLE team LOGIN", "-c", "CREATE DATABASE team OWNER team")

    async def lose_primary(self) -> None:
        """Crash the primary, and delete its data."""
        await crash(self.servers.pop(self.primary))
        await asyncio.to_thread(shutil.rmtree, f"{self._home}/{self.primary}")

    async def restart(self, seconds: float) -> None:
        """Shut the primary down gracefully, and start it again after this long."""
        await self._shut_down_primary()
        await asyncio.sleep(seconds)
        await self._serve(self.primary)

    async def switch_over(self) -> None:
        """Replace the primary without losing a commit: a graceful shutdown sends a connected standby everything."""
        await self._ask("psql", "-c", f"SET statement_timeout = '{READY_SECONDS:.0f}s'", "-c", _WAIT_FOR_STANDBY)
        await self._shut_down_primary()
        await self.lose_primary()
        await self.promote()
        await self.add_standby()

    async def _shut_down_primary(self) -> None:
        self.servers[self.primary].signal(signal.SIGINT)
        await self.servers[self.primary].wait()

    async def promote(self) -> None:
        """The standby becomes the primary. Synchronous commits wait until it has a standby."""
        self.primary, self._standby = self._standby, self.primary
        await self._ask("psql", "-c", "SELECT pg_promote()")

    async def add_standby(self) -> None:
        """Start a standby from a base backup of the primary."""
        await self._ask("pg_basebackup", "-R", "--no-sync", "--checkpoint=fast", "-D", f"{self._home}/{self._standby}")
        await self._serve(self._standby)

    async def _ask(self, name: str, *arguments: str) -> None:
        await _run(self._log, name, "-d", _url(self._host, self.primary), *arguments)

    async def _serve(self, port: int) -> None:
        command = [program("postgres"), "-D", f"{self._home}/{port}", "-h", self._host, "-p", str(port), "-k", ""]
        command.append("--wal_keep_size=256MB")
        if self._synchronous:
            command.append("--synchronous_standby_names=*")
        self.servers[port] = await children.start("postgres", command, log=self._log, user=_USER)
        await _wait_ready(self.servers[port], _url(self._host, port))


@asynccontextmanager
async def pair(
    folder: Path, *, host: str = ROUTER, ports: Sequence[int] = _PORTS, synchronous: bool = True
) -> AsyncIterator[Pair]:
    """As `database`, with a standby."""
    with tempfile.TemporaryDirectory(prefix="cleancut-chaos-postgres-") as directory:
        shutil.chown(directory, _USER or os.getuid())
        both = Pair(directory, folder / "logs" / "postgres.log", host, ports, synchronous=synchronous)
        try:
            await both.start()
            yield both
        finally:
            for port, server in both.servers.items():
                await crash(server)
                shutil.move(f"{directory}/{port}", folder / f"postgres-{port}")


def _url(host: str, port: int) -> str:
    return f"postgresql://postgres@{host}:{port}/postgres"


async def _init_data_directory(data: str, log: Path) -> None:
    await _run(log, "initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", data)
    rules = "host all,replication all 10.0.0.0/8 trust\nhost all,replication all 127.0.0.1/32 trust\n"
    await asyncio.to_thread(Path(data, "pg_hba.conf").write_text, rules)


async def _run(log: Path, name: str, *arguments: str) -> None:
    child = await children.start(name, [program(name), *arguments], log=log, user=_USER)
    if await child.wait():
        raise ClusterFailed(f"{name} has failed: {child.last_lines()}")


async def crash(server: children.Child) -> None:
    """Stop a server without a checkpoint, so that it must recover from its write-ahead log."""
    server.signal(signal.SIGQUIT)
    await server.wait()


async def start_again(server: children.Child) -> None:
    """Restart a server, and wait until it accepts connections."""
    await server.start_again()
    await _wait_ready(server)


async def _wait_ready(server: children.Child, url: str = URL) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + READY_SECONDS
    while await (await asyncio.create_subprocess_exec(program("pg_isready"), "-q", "-d", url)).wait():
        if not server.running:
            raise ClusterFailed(f"PostgreSQL has ended: {server.last_lines()}")
        if clock() > deadline:
            raise ClusterFailed(f"PostgreSQL has not answered for {READY_SECONDS:.0f} s: {server.last_lines()}")
        await asyncio.sleep(10 * POLL_SECONDS)
