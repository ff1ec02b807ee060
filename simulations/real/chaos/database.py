"""The PostgreSQL of a run with ``--log postgres``. It listens in the router's namespace, which only the run's hosts reach."""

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
_USER: Final = "nobody"
"""The server refuses to run as root."""


@asynccontextmanager
async def database(folder: Path) -> AsyncIterator[children.Child]:
    """A server that answers. Its user cannot enter `folder`, so its data comes there only at the end."""
    log = folder / "logs" / "postgres.log"
    with tempfile.TemporaryDirectory(prefix="cleancut-chaos-postgres-") as home:
        shutil.chown(home, _USER)
        data = f"{home}/postgres"
        setup = [program("initdb"), "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", data]
        if await (child := await children.start("initdb", setup, log=log, user=_USER)).wait():
            raise ClusterFailed(f"initdb has failed: {child.last_lines()}")
        Path(data, "pg_hba.conf").write_text("host all all 10.0.0.0/8 trust\n", encoding="ascii")  # noqa: ASYNC240 - nothing else runs
        words = [program("postgres"), "-D", data, "-h", ROUTER, "-p", "5432", "-k", ""]
        server = await children.start("postgres", words, log=log, user=_USER)
        try:
            await _answers(server)
            yield server
        finally:
            await crash(server)
            shutil.move(data, folder)


async def crash(server: children.Child) -> None:
    """End it without a checkpoint, so that it recovers from its write-ahead log."""
    server.signal(signal.SIGQUIT)
    await server.wait()


async def start_again(server: children.Child) -> None:
    """Returns when it answers."""
    await server.start_again()
    await _answers(server)


async def _answers(server: children.Child) -> None:
    clock = asyncio.get_running_loop().time
    limit = clock() + READY_SECONDS
    while await (await asyncio.create_subprocess_exec(program("pg_isready"), "-q", "-d", URL)).wait():
        if not server.running:
            raise ClusterFailed(f"PostgreSQL has ended: {server.last_lines()}")
        if clock() > limit:
            raise ClusterFailed(f"PostgreSQL has not answered for {READY_SECONDS:.0f} s: {server.last_lines()}")
        await asyncio.sleep(10 * POLL_SECONDS)
