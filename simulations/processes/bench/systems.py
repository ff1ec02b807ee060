"""Starts the same counter application on Cleancut and on the compared systems (peers), and times calls to it.

All servers listen on loopback, with telemetry disabled.
"""

from __future__ import annotations

import asyncio
import json
import mmap
import os
import shutil
import signal
import struct
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from simulations.processes.bench.measure import Peer, median, scratch_folder
from simulations.processes.bench.running import PROGRAMS, Program, python_program, run_to_end, running
from simulations.processes.demo.cluster import LocalCluster
from simulations.processes.demo.ports import free_ports
from simulations.processes.kafka import KafkaCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

_START_SECONDS: Final = 120
_POLL_SECONDS: Final = 0.1
_DISK: Final = struct.Struct("QQ")
"""Memory shared with `slow_syncs.c`: the number of syncs so far, and the microseconds to add to each."""
_RESTATE: Final = """
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {}
default-num-partitions = 4
log-filter = "warn"
admin.bind-address = "127.0.0.1:{}"
ingress.bind-address = "127.0.0.1:{}"
"""


class Systems:
    """The processes of one benchmark. Each method that starts a system returns the program that generates its load."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._root = stack.enter_context(scratch_folder())
        self._root.chmod(0o711)  # PostgreSQL may run as another user
        self._variables: dict[str, str] = {}
        self._disk = mmap.mmap(-1, _DISK.size)
        self._server_pids: list[int] = []

    async def control_syncs(self) -> bool:
        """Preload the fsync delay library into programs started from now on. If unsupported, warn and return False."""
        if sys.platform != "linux" or not shutil.which("cc"):
            sys.stderr.write("Slower syncs are left out: they need Linux and a C compiler (`apt-get install gcc`).\n")
            return False
        # LD_PRELOAD cannot handle spaces in a path, and the working directory may contain some.
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        await run_to_end(["cc", "-O2", "-shared", "-fPIC", "-o", "slow.so", PROGRAMS / "slow_syncs.c"], folder)
        with (folder / "disk").open("w+b") as file:
            file.truncate(_DISK.size)
            self._disk = mmap.mmap(file.fileno(), _DISK.size)
        for name, mode in (("", 0o711), ("slow.so", 0o755), ("disk", 0o666)):
            (folder / name).chmod(mode)
        self._variables = {"LD_PRELOAD": str(folder / "slow.so"), "SLOW_SYNCS": str(folder / "disk")}
        return True

    async def median_ms(self, caller: Program, seconds: float, *, steps: int = 0, sync_ms: int = 0) -> float:
        """The median time of the calls of one client, with `sync_ms` added to each sync.

        Raises:
            RuntimeError: The system has made fewer slow syncs than calls. So it is not durable, or was not slowed.
        """
        self._disk[:] = _DISK.pack(0, 1000 * sync_ms)
        caller.write_line(f"{steps} 1 {seconds}")
        took = json.loads(await caller.line())["took"]
        syncs, _ = _DISK.unpack(self._disk)
        self._disk[:] = _DISK.pack(0, 0)
        if sync_ms and syncs < len(took):
            raise RuntimeError(f"{caller.command} made {len(took)} calls with {syncs} slow syncs")
        return 1000 * median(took)

    async def per_second(self, caller: Program, seconds: float, clients: int) -> float:
        """Return the calls per second achieved by concurrent clients."""
        caller.write_line(f"0 {clients} {seconds}")
        timings = json.loads(await caller.line())
        return len(timings["took"]) / float(timings["seconds"])

    def cpu_seconds(self) -> float:
        """The CPU time so far of the processes that serve calls over HTTP, without their callers."""
        return sum(map(_cpu_of_tree, self._server_pids))

    def folder(self) -> Path:
        """A new folder."""
        return Path(tempfile.mkdtemp(dir=self._root))

    async def start(self, command: Sequence[object], variables: dict[str, str] | None = None) -> Program:
        """Start a program in a new folder, and wait until it is ready."""
        environment = {**self._variables, **(variables or {})}
        program = await self._stack.enter_async_context(running(command, self.folder(), environment))
        await program.line()
        return program

    async def cluster(self, policy: dict[str, Any], store: str | None = None) -> LocalCluster:
        """A cluster with one coordinator, and no participant yet."""
        cluster = LocalCluster(self.folder(), "bench", 1, variables=self._variables, store_url=store)
        await asyncio.to_thread(cluster.prepare, policy)
        self._stack.push_async_callback(cluster.stop)
        await cluster.start_coordinators()
        return cluster

    async def cleancut(self, durability: str, *, sleepers: int = 0, caller: str = "http_caller") -> Program:
        """A cluster with the default policy, one host, and a caller that goes straight to that host.

        With `sleepers`, the host first creates so many counters.
        """
        cluster = await self.cluster({"durability": durability})
        if sleepers:
            program = await self.start(python_program("cold_host", cluster.folder, sleepers))
        else:
            program = await self.start(python_program("counter", "counter", cluster.folder, durability))
        self._server_pids += [program.process.pid, *(each.child.pid for each in cluster.coordinators if each.child)]
        await self.median_ms(program, 0)  # after its first reply, it is known to host the counters
        (host,) = (await cluster.call("GET", "/v1/hosts?agent=counter/k0"))["hosts"]
        port = host["url"].rpartition(":")[2]
        return await self.start(python_program(caller, "cleancut", port, cluster.keys.token("participant")))

    async def restate(self, peer: Peer, *, caller: str = "http_caller") -> Program:
        """Restate's server, the service, and a caller over HTTP."""
        node, admin, ingress, service = free_ports(4)
        folder = self.folder()
        (folder / "restate.toml").write_text(_RESTATE.format(node, admin, ingress))
        server = await self._server([peer.server, "--config-file", "restate.toml"], folder)
        program = await self._server(python_program("restate_counter", service, python=peer.python), folder)
        await _until(server, partial(_request, "GET", f"{admin}/health"))
        await _until(program, partial(_request, "POST", f"{admin}/deployments", {"uri": f"http://127.0.0.1:{service}"}))
        await _until(server, partial(_request, "POST", f"{ingress}/counter/first/add", 0))
        return await self.start(python_program(caller, "restate", ingress, ""))

    async def temporal(self, peer: Peer, keys: int) -> Program:
        """Temporal's development server, a worker, and a caller over HTTP."""
        grpc, http = free_ports(2)
        command = [peer.server, "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--log-level", "error"]
        command += ["--port", str(grpc), "--http-port", str(http), "--db-filename", "temporal.sqlite"]
        command += ["--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL"]
        command += ["--dynamic-config-value", "history.maxTotalUpdates=1000000"]
        server = await self._server(command, self.folder(), TEMPORAL_VERSION_CHECK_DISABLED="1")
        await _until(server, partial(_request, "GET", f"{http}/api/v1/namespaces/default/workflows"))
        await self.start(python_program("temporal_counter", grpc, keys, python=peer.python))
        return await self.start(python_program("http_caller", "temporal", http, ""))

    async def dbos_command(self, peer: Peer) -> list[object]:
        """Start PostgreSQL. Returns the command of the program that uses it."""
        return python_program("dbos_counter", await self.postgres(peer.server), python=peer.python)

    async def postgres(self, program: str) -> str:
        """Start PostgreSQL with its defaults. Returns its URL."""
        (port,), folder, programs = free_ports(1), self.folder(), Path(program).parent
        user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        if user:
            shutil.chown(folder, user)
        setup = [programs / "initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", "data"]
        await run_to_end(setup, folder, user=user)
        command = [program, "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", ""]
        # After SIGKILL it would leave its shared memory behind.
        starting = running(command, folder, self._variables, server=True, user=user, end_with=signal.SIGQUIT)
        server = await self._stack.enter_async_context(starting)
        await _until(server, partial(run_to_end, [programs / "pg_isready", "-h", "127.0.0.1", "-p", port], folder))
        return f"postgresql://postgres:none@127.0.0.1:{port}/postgres"

    async def kafka(self) -> str:
        """Start one broker of Apache Kafka, with the JVM's default compiler and collector. Returns its address."""
        cluster = KafkaCluster(self.folder(), java_options=["-Xmx1g"])
        # Not in a thread, because the broker ends with the thread that starts it.
        return self._stack.enter_context(cluster).servers

    async def _server(self, command: Sequence[object], folder: Path, **variables: str) -> Program:
        server = await self._stack.enter_async_context(running(command, folder, variables, server=True))
        self._server_pids.append(server.process.pid)
        return server


@asynccontextmanager
async def systems() -> AsyncIterator[Systems]:
    """Yield a `Systems`. On exit, stop its processes and delete their folders."""
    async with AsyncExitStack() as stack:
        yield Systems(stack)


def _cpu_of_tree(pid: int) -> float:
    """The CPU seconds of a process and its descendants. npm's ``restate-server`` only starts the real server."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    own = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split()
    return own + sum(_cpu_of_tree(int(child)) for child in children)


async def _until(server: Program, attempt: Callable[[], Awaitable[object]]) -> None:
    """Retry `attempt` until the starting server is ready. Raise if the server exits or times out."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_SECONDS):
            while server.process.returncode is None:
                with suppress(RuntimeError, aiohttp.ClientError):
                    await attempt()
                    return
                await asyncio.sleep(_POLL_SECONDS)
    raise server.failure()


async def _request(method: str, port_and_path: str, body: object = None) -> None:
    async with aiohttp.request(method, f"http://127.0.0.1:{port_and_path}", json=body, raise_for_status=True):
        pass
