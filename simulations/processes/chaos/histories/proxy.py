"""A TCP proxy on loopback that holds back or delays the bytes of one worker. A cut link is silent, not closed."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

DATABASE: Final = "db"
PEERS: Final = "peers"
_LOOPBACK: Final = "127.0.0.1"
_POLL_SECONDS: Final = 0.05


class Proxy:
    """Carries the links of all workers. `worker_at` names the worker that listens at a port, or returns ""."""

    def __init__(self, notes: Path, worker_at: Callable[[int], str]) -> None:
        self._notes = notes
        self._worker_at = worker_at
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._victim = ""
        self._links: tuple[str, ...] = ()
        self._delay = 0.0

    def impair(self, worker: str, links: tuple[str, ...], delay: float = math.inf) -> None:
        """Delay a worker's bytes on these links, in both directions."""
        self._victim = worker
        self._links = links
        self._delay = delay

    def heal(self) -> None:
        """Deliver what was held back, and everything that follows."""
        self._links = ()

    async def listen_for_database(self, worker: str, database_port: int) -> int:
        """Open a port through which one worker reaches the database."""
        return await self._listen(lambda _: ({worker, DATABASE}, DATABASE, database_port))

    async def listen_for_peers(self) -> int:
        """Open the port to which `simulations.processes.chaos.histories.detour` connects."""

        def route(source_port: int) -> tuple[set[str], str, int]:
            source, port = (self._notes / str(source_port)).read_text().split()
            return {source, self._worker_at(int(port))}, PEERS, int(port)

        return await self._listen(route)

    async def _listen(self, route: Callable[[int], tuple[set[str], str, int]]) -> int:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(self._carry(reader, writer, *route(writer.get_extra_info("peername")[1])))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

        self._servers.append(server := await asyncio.start_server(accept, _LOOPBACK, 0, backlog=1000))
        return int(server.sockets[0].getsockname()[1])

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: set[str], link: str, port: int
    ) -> None:
        clock = asyncio.get_running_loop().time

        async def wait_until_due(sent_at: float) -> None:
            # A worker's connections to itself never leave its machine.
            is_remote = len(ends) == 2
            while is_remote and link in self._links and self._victim in ends and clock() < sent_at + self._delay:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_SECONDS)

        async def receive(source: asyncio.StreamReader, chunks: asyncio.Queue[tuple[float, bytes]]) -> None:
            with suppress(OSError):
                while data := await source.read(1 << 16):
                    chunks.put_nowait((clock(), data))
            chunks.put_nowait((clock(), b""))

        async def deliver(chunks: asyncio.Queue[tuple[float, bytes]], target: asyncio.StreamWriter) -> None:
            while True:
                sent_at, data = await chunks.get()
                await wait_until_due(sent_at)
                if not data or target.is_closing():
                    target.close()
                    return
                target.write(data)

        writers = [writer]
        try:
            await wait_until_due(clock())
            far_reader, far_writer = await asyncio.open_connection(_LOOPBACK, port)
            writers.append(far_writer)
            there: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
            back: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
            await asyncio.gather(
                receive(reader, there), deliver(there, far_writer), receive(far_reader, back), deliver(back, writer)
            )
        except OSError:
            pass  # the destination has ended, which the source learns from the reset
        finally:
            for each in writers:
                each.transport.abort()

    async def close(self) -> None:
        """Close all ports and connections."""
        for server in self._servers:
            server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)


def listening_ports(pid: int) -> set[int]:
    """Return the TCP ports at which a process listens. Needs Linux."""
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(OSError):
            sockets.add(str(descriptor.readlink()))
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {int(row[1][-4:], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets}
