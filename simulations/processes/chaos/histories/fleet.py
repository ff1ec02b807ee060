"""Three workers and their PostgreSQL on loopback, and the faults that a scenario can inject into them."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from contextlib import closing, suppress
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.postgres.cluster import read_cluster
from protocol.postgres.pool import Pool
from simulations.processes.chaos import database
from simulations.processes.chaos.histories import detour
from simulations.processes.chaos.histories.proxy import DATABASE, PEERS, Proxy, listening_ports
from simulations.processes.demo import children
from simulations.processes.demo.cluster import ClusterFailed
from simulations.processes.demo.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AsyncExitStack
    from pathlib import Path

WORKERS: Final = 3
SCENARIOS: Final = (
    "none",
    *("kill", "kill-leader", "pause", "pause-leader"),
    *("cut-db", "cut-db-leader", "cut-db-busy", "cut-db-busy-leader", "delay-db"),
    *("cut-peers", "cut-peers-leader", "delay-peers", "isolate", "isolate-leader"),
    *("restart-db", "roll", "drain"),
)
"""A fault hits a worker that does not lead, or with ``-leader`` the leader."""
_LOOPBACK: Final = "127.0.0.1"
_START_SECONDS: Final = 120
_OUTAGE_SECONDS: Final = 20
"""The shortest outage. It outlasts the default silence timeout."""
_DELAY_SECONDS: Final = 0.4


class Worker(NamedTuple):
    """A worker's process, and the port of its HTTP API."""

    process: children.Child
    http_port: int


class Fleet:
    """The processes of one scenario."""

    def __init__(self, folder: Path, scenario: str) -> None:
        self._folder = folder
        self._fault = scenario.removesuffix("-leader")
        self._hits_leader = scenario.endswith("-leader")
        self._numbers = count(1)
        self._proxy = Proxy(folder / "routes", self._worker_at)
        self._peers_port = 0
        self._listeners: dict[int, str] = {}
        """Port -> the worker that listens there."""
        self.workers: list[Worker] = []
        """Those that should be running."""

    async def start(self, stack: AsyncExitStack) -> None:
        """Start all processes. The stack ends them."""
        (self._folder / "logs").mkdir()
        (self._folder / "routes").mkdir()
        pair = database.pair(self._folder, host=_LOOPBACK, ports=free_ports(2), synchronous=False)
        self._database = await stack.enter_async_context(pair)
        self.url = _url(self._database.primary)
        stack.push_async_callback(self._proxy.close)
        stack.push_async_callback(self._kill_all)
        if PEERS in self._links():
            self._peers_port = await self._proxy.listen_for_peers()
        for _ in range(WORKERS):
            await self._add_worker()

    def _links(self) -> tuple[str, ...]:
        """The links that the fault impairs."""
        how, _, rest = self._fault.partition("-")
        if how == "isolate":
            return DATABASE, PEERS
        return (rest.removesuffix("-busy"),) if how in {"cut", "delay"} else ()

    async def _add_worker(self) -> None:
        name = f"w{next(self._numbers)}"
        (http_port,) = free_ports(1)
        port = self._database.primary
        if DATABASE in self._links():
            port = await self._proxy.listen_for_database(name, port)
        settings = {"database": _url(port), "id": name, "http": f"{_LOOPBACK}:{http_port}"}
        route = f"{self._peers_port} {name} {self._folder / 'routes'}" if self._peers_port else ""
        command = [sys.executable, "-m", f"{__package__}.worker", str(self._folder), json.dumps(settings)]
        log = self._folder / "logs" / f"{name}.log"
        process = await children.start(name, command, log=log, variables={detour.VARIABLE: route})
        self.workers.append(Worker(process, http_port))
        with suppress(TimeoutError):
            if await asyncio.wait_for(process.read_line(), _START_SECONDS):
                return
        raise ClusterFailed(f"{name} did not join: {process.last_lines(3)}")

    def _worker_at(self, port: int) -> str:
        # Reading /proc for each connection would stall the proxy, and the workers would answer with more connections.
        if port not in self._listeners:
            for process, _ in self.workers:
                self._listeners |= dict.fromkeys(listening_ports(process.pid), process.name)
        return self._listeners.setdefault(port, "")

    async def operator_token(self) -> str:
        """Return an access token for the HTTP API."""
        return (await self._command("keys", "token", "operator")).strip()

    async def _command(self, *words: str) -> str:
        command = [sys.executable, "-m", "cleancut", *words, "--database", self.url]
        process = await children.start("cleancut", command, log=self._folder / "logs" / "commands.log")
        line = await process.read_line()
        if await process.wait():
            raise ClusterFailed(f"cleancut {' '.join(words)} has failed: {process.last_lines(3)}")
        return line

    async def _victim(self) -> Worker:
        with closing(Pool(self.url)) as pool:
            for _ in range(_START_SECONDS):
                cluster = await asyncio.to_thread(read_cluster, pool)
                url = "" if cluster is None else cluster.leader
                if leader := url and self._worker_at(int(url.rpartition(":")[2])):
                    return next(each for each in self.workers if (each.process.name == leader) == self._hits_leader)
                await asyncio.sleep(1)
        raise ClusterFailed("no worker leads")

    async def inject(self, failed_over: Callable[[], Awaitable[None]]) -> None:
        """Inject the fault, and return once it is healed. `failed_over` waits until all agents take calls."""

        async def outage() -> None:
            await asyncio.sleep(_OUTAGE_SECONDS)
            await failed_over()
            # The old host's own clients can now be shown what the new host has replaced.
            await asyncio.sleep(6)

        victim = await self._victim()
        name = victim.process.name
        match self._fault:
            case "none":
                await asyncio.sleep(5)
            case "kill":
                await self._kill_and_replace(victim)
                await asyncio.sleep(5)
                await self._kill_and_replace(await self._victim())
            case "pause":
                os.killpg(victim.process.pid, signal.SIGSTOP)  # with its watchdog
                await outage()
                os.killpg(victim.process.pid, signal.SIGCONT)
            case "restart-db":
                server = self._database.servers[self._database.primary]
                await database.crash(server)
                await asyncio.sleep(3)
                await server.start_again()
            case "roll":
                for worker in [*self.workers]:
                    await self._add_worker()
                    await self._shut_down(worker)
                    await asyncio.sleep(3)
            case "drain":
                for verb in ("drain", "undrain"):
                    await self._command("participants", verb, name)
                    await asyncio.sleep(4)
            case fault if fault.startswith("delay"):
                self._proxy.impair(name, self._links(), _DELAY_SECONDS)
                await outage()
            case fault:
                if fault.endswith("-busy"):
                    (self._folder / f"busy-{name}").touch()
                self._proxy.impair(name, self._links())
                await outage()
        self._proxy.heal()

    async def _kill_and_replace(self, worker: Worker) -> None:
        self.workers.remove(worker)
        worker.process.kill()
        await worker.process.wait()
        await self._add_worker()

    async def _shut_down(self, worker: Worker) -> None:
        process = worker.process
        process.signal(signal.SIGTERM)
        if code := await asyncio.wait_for(process.wait(), _START_SECONDS):
            raise ClusterFailed(f"{process.name} exited with {code} after SIGTERM: {process.last_lines(3)}")
        self.workers.remove(worker)

    def check_running(self) -> None:
        """No worker may exit by itself: one that was replaced joins again."""
        for process, _ in self.workers:
            if not process.running:
                raise ClusterFailed(f"{process.name} exited with {process.returncode}: {process.last_lines(3)}")

    async def _kill_all(self) -> None:
        for process, _ in self.workers:
            if process.running:
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


def _url(port: int) -> str:
    return f"postgresql://team@{_LOOPBACK}:{port}/team"
