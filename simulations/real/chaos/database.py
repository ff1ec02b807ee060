"""The PostgreSQL of a run with ``--log postgres`` or ``--database``. It listens in the router's namespace, which only the run's hosts reach."""

from __future__ import annotations

import asyncio
import shutil
import signal
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from simulations.real.chaos.network import ROUTER, program
from simulations.real.demo import children
from simulations.real.demo.cluster import POLL_SECONDS, READY_SECONDS, ClusterFailed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

URL: Final = f"postgresql://postgres@{ROUTER}:5432/postgres"
_PORTS: Final = 5432, 5433
PAIR_URL: Final = f"postgresql://team@{ROUTER}:{_PORTS[0]},{ROUTER}:{_PORTS[1]}/team"
_USER: Final = "nobody"
"""The server refuses to run as root."""


@asynccontextmanager
async def database(folder: Path) -> AsyncIterator[children.Child]:
    """A server that answers. Its user cannot enter `folder`, so its data comes there only at the end."""
    log = folder / "logs" / "postgres.log"
    with tempfile.TemporaryDirectory(prefix="cleancut-chaos-postgres-") as home:
        shutil.chown(home, _USER)
        data = f"{home}/postgres"
        await _make(data, log)
        words = [program("postgres"), "-D", data, "-h", ROUTER, "-p", "5432", "-k", ""]
        server = await children.start("postgres", words, log=log, user=_USER)
        try:
            await _answers(server)
            yield server
        finally:
            await crash(server)
            shutil.move(data, folder)


class Pair:
    """A primary and its synchronous standby. They change places with each failover."""

    def __init__(self, home: str, log: Path) -> None:
        self._home, self._log = home, log
        self.primary, self._standby = _PORTS
        self.servers: dict[int, children.Child] = {}
        """By port."""

    async def start(self) -> None:
        """Start both, with a role that is no superuser and its database."""
        await _make(f"{self._home}/{self.primary}", self._log)
        await self._serve(self.primary)
        await self.add_standby()
        await self._ask("psql", "-c", "CREATE ROLE team LOGIN", "-c", "CREATE DATABASE team OWNER team")

    async def lose_primary(self) -> None:
        """End it, and delete its data."""
        await crash(self.servers.pop(self.primary))
        await asyncio.to_thread(shutil.rmtree, f"{self._home}/{self.primary}")

    async def promote(self) -> None:
        """The standby becomes the primary. Its commits wait until it has a standby."""
        self.primary, self._standby = self._standby, self.primary
        await self._ask("psql", "-c", "SELECT pg_promote()")

    async def add_standby(self) -> None:
        """Copy the primary, and follow it."""
        await self._ask("pg_basebackup", "-R", "--no-sync", "--checkpoint=fast", "-D", f"{self._home}/{self._standby}")
        await self._serve(self._standby)

    async def _ask(self, name: str, *words: str) -> None:
        await _run(self._log, name, "-d", _url(self.primary), *words)

    async def _serve(self, port: int) -> None:
        words = [program("postgres"), "-D", f"{self._home}/{port}", "-h", ROUTER, "-p", str(port), "-k", ""]
        words += ["--synchronous_standby_names=*", "--wal_keep_size=256MB"]
        self.servers[port] = await children.start("postgres", words, log=self._log, user=_USER)
        await _answers(self.servers[port], port)


@asynccontextmanager
async def pair(folder: Path) -> AsyncIterator[Pair]:
    """As `database`, at `PAIR_URL`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-chaos-postgres-") as home:
        shutil.chown(home, _USER)
        both = Pair(home, folder / "logs" / "postgres.log")
        try:
            await both.start()
            yield both
        finally:
            for port, server in both.servers.items():
                await crash(server)
                shutil.move(f"{home}/{port}", folder / f"postgres-{port}")


def _url(port: int) -> str:
    return f"postgresql://postgres@{ROUTER}:{port}/postgres"


async def _make(data: str, log: Path) -> None:
    await _run(log, "initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", data)
    await asyncio.to_thread(Path(data, "pg_hba.conf").write_text, "host all,replication all 10.0.0.0/8 trust\n")


async def _run(log: Path, name: str, *words: str) -> None:
    if await (child := await children.start(name, [program(name), *words], log=log, user=_USER)).wait():
        raise ClusterFailed(f"{name} has failed: {child.last_lines()}")


async def crash(server: children.Child) -> None:
    """End it without a checkpoint, so that it recovers from its write-ahead log."""
    server.signal(signal.SIGQUIT)
    await server.wait()


async def start_again(server: children.Child) -> None:
    """Returns when it answers."""
    await server.start_again()
    await _answers(server)


async def _answers(server: children.Child, port: int = _PORTS[0]) -> None:
    clock = asyncio.get_running_loop().time
    limit = clock() + READY_SECONDS
    while await (await asyncio.create_subprocess_exec(program("pg_isready"), "-q", "-d", _url(port))).wait():
        if not server.running:
            raise ClusterFailed(f"PostgreSQL has ended: {server.last_lines()}")
        if clock() > limit:
            raise ClusterFailed(f"PostgreSQL has not answered for {READY_SECONDS:.0f} s: {server.last_lines()}")
        await asyncio.sleep(10 * POLL_SECONDS)
