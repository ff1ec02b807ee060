"""A local cluster: writes its secret, certificates and configuration to a folder, and runs its processes."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import aiohttp
import msgspec

from protocol.errors import Refused, SnapshotError, Unreachable
from protocol.keys import ClusterKeys, read_secret
from simulations.processes.demo import children
from simulations.processes.demo.ports import free_ports

if TYPE_CHECKING:
    from simulations.processes.demo.process import Spec

READY_SECONDS = 60.0
POLL_SECONDS = 0.02


class ClusterFailed(SnapshotError):
    """A process of the cluster has failed. The message has the end of its log."""


class Hosts(Protocol):
    """A host for each process, with the process's name."""

    addresses: dict[str, str]

    def on(self, name: str) -> list[str]:
        """Return the prefix that runs a command on this host."""
        ...


@dataclass
class Coordinator:
    """Addresses and process of one coordinator."""

    id: str
    http: str
    raft: str
    config: Path
    child: children.Child | None = None


@dataclass
class LocalCluster:
    """A cluster in one folder.

    Args:
        folder: An empty folder.
        name: Name of the cluster.
        coordinator_count: Number of coordinators: 1, 3 or 5.
        variables: Variables that are added to the environment of every process.
        store_url: Where the epochs go; None: into the folder.
        hosts: Where the processes run; None: all on loopback.
    """

    folder: Path
    name: str = "demo"
    coordinator_count: int = 3
    coordinators: list[Coordinator] = field(default_factory=list)
    participants: dict[str, children.Child] = field(default_factory=dict)
    variables: dict[str, str] = field(default_factory=dict)
    store_url: str | None = None
    hosts: Hosts | None = None
    _session: aiohttp.ClientSession | None = None

    @property
    def store(self) -> str:
        """The object store's folder or URL."""
        return self.store_url or str(self.folder / "store")

    @property
    def secret_file(self) -> str:
        """The cluster's secret."""
        return str(self.folder / "cluster.secret")

    @property
    def keys(self) -> ClusterKeys:
        """Keys derived from the secret."""
        return ClusterKeys.from_secret(read_secret(Path(self.secret_file)))

    def prepare(self, policy: dict[str, Any]) -> None:
        """Write secret, certificates and configuration files."""
        from coordinator.certificates import make_certificates
        from protocol.ids import coordinator_id

        self._prepare_store()
        (self.folder / "logs").mkdir()
        secret = Path(self.secret_file)
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32) + "\n", encoding="utf-8")
        names = [coordinator_id(f"c{index + 1}") for index in range(self.coordinator_count)]
        ports = free_ports(2 * len(names))
        for index, name in enumerate(names):
            host = "127.0.0.1" if self.hosts is None else self.hosts.addresses[name]
            http = f"{host}:{ports[2 * index]}"
            raft = f"{host}:{ports[2 * index + 1]}"
            self.coordinators.append(Coordinator(name, http, raft, self.folder / f"{name}.toml"))
        if len(names) > 1:
            make_certificates(self.folder / "tls", dict.fromkeys(names, ("127.0.0.1",)))
        for coordinator in self.coordinators:
            coordinator.config.write_text(self._config_text(coordinator, policy), encoding="utf-8")
        (self.folder / "cleancut.json").write_text(
            json.dumps(
                {
                    "cluster": self.name,
                    "coordinators": [coordinator.http for coordinator in self.coordinators],
                    "secret_file": self.secret_file,
                    "store": self.store,
                },
                indent=2,
            ),
            encoding="utf-8",
        )

    def _prepare_store(self) -> None:
        from protocol.ids import cluster_name
        from protocol.storage import connect
        from protocol.storage.urls import check_shared, folder_of

        check_shared(self.store)
        if (folder := folder_of(self.store)) is not None:
            Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
            self.store_url = self.store_url and str(Path(folder).resolve())
        # Use a new cluster name if an earlier run has left its epochs in this store.
        if self.store_url and any(connect(self.store, cluster_name(self.name), writable=True).list("")):
            self.name = f"{self.name}-{secrets.token_hex(4)}"

    def _config_text(self, coordinator: Coordinator, policy: dict[str, Any]) -> str:
        text = [
            f'id = "{coordinator.id}"',
            f'cluster = "{self.name}"',
            f"data_dir = {json.dumps(str(self.folder / coordinator.id))}",
            f"store = {json.dumps(self.store)}",
            f'http = "{coordinator.http}"',
            f'raft = "{coordinator.raft}"',
            f"secret_file = {json.dumps(self.secret_file)}",
        ]
        if self.hosts is not None:
            text.append("allow_plain_http = true")
        if len(self.coordinators) > 1:
            tls = self.folder / "tls"
            text += ["[tls]", f"ca = {json.dumps(str(tls / 'ca.pem'))}"]
            text += [
                f"cert = {json.dumps(str(tls / f'{coordinator.id}.pem'))}",
                f"key = {json.dumps(str(tls / f'{coordinator.id}.key'))}",
            ]
            for other in self.coordinators:
                text += [f"[peers.{other.id}]", f'raft = "{other.raft}"', f'http = "{other.http}"']
        text += ["[policy]", *(f"{key} = {json.dumps(value)}" for key, value in policy.items())]
        return "\n".join(text) + "\n"

    async def start_coordinators(self) -> None:
        """Start all coordinators and wait until a leader answers."""
        token = self.keys.token("operator")
        self._session = aiohttp.ClientSession(
            headers={"Authorization": f"Bearer {token}"}, timeout=aiohttp.ClientTimeout(total=10)
        )
        for coordinator in self.coordinators:
            await self.start_coordinator(coordinator)
        await self.wait_leader()

    async def start_coordinator(self, coordinator: Coordinator) -> None:
        """Start or restart one coordinator."""
        coordinator.child = await children.start(
            coordinator.id,
            [
                *self._on(coordinator.id),
                sys.executable,
                "-m",
                "coordinator.runtime.service",
                "--config",
                str(coordinator.config),
            ],
            log=self.folder / "logs" / f"{coordinator.id}.log",
            variables=self.variables,
        )

    def _on(self, name: str) -> list[str]:
        return [] if self.hosts is None else self.hosts.on(name)

    async def spawn_participant(
        self, spec: Spec, *, module: str = "simulations.processes.demo.process"
    ) -> children.Child:
        """Start one participant process. Its first line of output says that it is ready (a member)."""
        path = self.folder / f"{spec.id}.json"
        path.write_bytes(msgspec.json.encode(spec))
        child = await children.start(
            spec.id,
            [*self._on(spec.id), sys.executable, "-m", module, str(path)],
            log=self.folder / "logs" / f"{spec.id}.log",
            variables=self.variables,
        )
        self.participants[spec.id] = child
        return child

    async def start_participant(self, spec: Spec, *, module: str = "simulations.processes.demo.process") -> None:
        """Start one participant process and wait until it says that it is ready (a member)."""
        child = await self.spawn_participant(spec, module=module)
        try:
            line = await asyncio.wait_for(child.read_line(), READY_SECONDS)
        except TimeoutError:
            line = ""
        if "ready" not in line:
            raise ClusterFailed(
                f"participant {spec.id} did not get ready; the end of {child.log}:\n{child.last_lines()}"
            )

    async def ask(self, participant: str, command: dict[str, Any]) -> dict[str, Any]:
        """Send one command to a participant process. Returns its answer."""
        child = self.participants[participant]
        await child.write_line(json.dumps(command))
        line = await asyncio.wait_for(child.read_line(), READY_SECONDS)
        if not line:
            raise ClusterFailed(f"participant {participant} has ended; the end of {child.log}:\n{child.last_lines()}")
        answer: dict[str, Any] = json.loads(line)
        return answer

    async def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """Make one API call, trying the running coordinators in order until one answers.

        Raises:
            Unreachable: No coordinator answers.
            Refused: The API refused the call; `code` says why.
        """
        assert self._session is not None
        problem = "no coordinator runs"
        for coordinator in self._running():
            try:
                async with self._session.request(method, f"http://{coordinator.http}{path}", json=body) as response:
                    document: dict[str, Any] = await response.json()
            except (TimeoutError, aiohttp.ClientError, OSError) as error:
                problem = f"{coordinator.http}: {error}"
                continue
            if response.status in {502, 503, 504}:
                problem = str(document.get("error", document))
                continue
            if response.status >= 400:
                refusal = document.get("error") or {}
                raise Refused(str(refusal.get("code", response.status)), f"{method} {path}: {refusal or document}")
            return document
        raise Unreachable(problem)

    def _running(self) -> list[Coordinator]:
        return [
            coordinator
            for coordinator in self.coordinators
            if coordinator.child is not None and coordinator.child.running
        ]

    async def wait_leader(self, *, other_than: str = "") -> tuple[str, float]:
        """Wait until a coordinator leads and answers a fresh read.

        Returns:
            The leader's id, and the seconds until it answered.
        """
        loop = asyncio.get_running_loop()
        begun = loop.time()
        while loop.time() - begun < READY_SECONDS:
            for coordinator in self._running():
                leader = await self._leader_according_to(coordinator)
                if leader and leader != other_than:
                    return leader, loop.time() - begun
            await self.work_for(POLL_SECONDS)
        raise ClusterFailed(f"no leader within {READY_SECONDS:.0f} s; the logs are in {self.folder / 'logs'}")

    async def _leader_according_to(self, coordinator: Coordinator) -> str:
        assert self._session is not None
        try:
            async with self._session.get(f"http://{coordinator.http}/v1/status?fresh=1") as response:
                if response.status != 200:
                    return ""
                return str((await response.json()).get("leader") or "")
        except TimeoutError, aiohttp.ClientError, OSError:
            return ""

    async def work_for(self, seconds: float) -> None:
        """Let the cluster work for a while, and watch its processes.

        Raises:
            ClusterFailed: A process ended by itself.
        """
        endings = [asyncio.create_task(child.wait()) for child in self._watched()]
        try:
            await asyncio.wait(endings, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for ending in endings:
                ending.cancel()
        for child in self._watched():
            if not child.running:
                raise ClusterFailed(
                    f"{child.name} exited unexpectedly with code {child.returncode}; "
                    f"the end of {child.log}:\n{child.last_lines()}"
                )

    def _watched(self) -> list[children.Child]:
        coordinators = [coordinator.child for coordinator in self.coordinators if coordinator.child is not None]
        return [child for child in [*self.participants.values(), *coordinators] if not child.ended_on_purpose]

    def coordinator(self, name: str) -> Coordinator:
        """One coordinator by id."""
        return next(coordinator for coordinator in self.coordinators if coordinator.id == name)

    async def stop(self, *, in_order: bool = False) -> None:
        """Stop all processes, participants first. With `in_order`, participants shut down gracefully."""
        if not in_order:
            for child in self.participants.values():
                child.close_input()
        await asyncio.gather(*(child.stop() for child in self.participants.values()))
        await asyncio.gather(
            *(coordinator.child.stop() for coordinator in self.coordinators if coordinator.child is not None)
        )
        if self._session is not None:
            await self._session.close()
            self._session = None
