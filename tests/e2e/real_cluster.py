"""A cluster of real processes with failpoints that a test triggers one by one, and the checks that end each test.

Every process is started with all failpoints that a test will use. A failpoint acts only if it finds its ticket, a file
that the test creates at the right moment. The first process that passes the point removes the ticket and acts, once. So
one cluster can be reused for a series of faults.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec

from protocol.errors import SnapshotError
from protocol.ids import cluster_name
from protocol.storage import open_store
from protocol.system.failpoints import EXIT_CODE, PERMISSION, VARIABLE
from simulations.processes.demo import agents, children, summary
from simulations.processes.demo.cluster import Coordinator, LocalCluster
from tests.e2e.programs.process import ME, OddSpec
from tests.support.waiting import until

if TYPE_CHECKING:
    import signal
    from collections.abc import AsyncIterator

    from protocol.ports import ObjectStore

ROOT = Path(__file__).resolve().parents[2]
PATIENCE = 40.0
"""Seconds to wait for something that takes two seconds on an idle machine."""
MANUAL = {
    "kind": "manual",
    "interval_ms": 1000,
    "pause_ms": 0,
    "deadline_ms": 15_000,
    "tolerable_failures": 100,
    "recovery": "off",
    "keep_last": 1000,  # `check_invariants` reads every epoch, and a fast machine takes more than the default 100
}
ENDED = ("committed", "aborted")


@dataclass
class RealCluster(LocalCluster):
    """Coordinators, and participants that host the demo's bank and the misbehaving agents of `odd_agents`."""

    specs: dict[str, OddSpec] = field(default_factory=dict)
    store_folder: Path | None = None
    takes: bool = False
    """Whether participants adopt the agents of one that stays down."""
    busy: bool = False
    alone: list[children.Child] = field(default_factory=list)
    """Processes started by `start_without_waiting`, which may never become members."""
    spawned_count: int = 0
    conserved_through: int | None = None
    """Last epoch that must hold all the money. Later ones lack what a lost participant had. None: all epochs must."""

    @property
    def store(self) -> str:
        """The object store's folder."""
        return str(self.store_folder or self.folder / "store")

    # --- start ---

    def failpoints(self, actions: dict[str, str]) -> None:
        """Configure failpoints for processes started from now on, such as ``{"pack.before_put": "sleep:2000"}``."""
        self.variables[PERMISSION] = "1"
        self.variables[VARIABLE] = ";".join(
            f"{point}={action}?{self.folder / 'tickets' / f'{ME}.{point}'}" for point, action in actions.items()
        )

    def ticket(self, point: str, *, of: str = ME) -> Path:
        """Arm a failpoint to fire once: at the participant `of`, or at the first coordinator that reaches it."""
        path = self.folder / "tickets" / f"{of}.{point}"
        path.touch()
        return path

    def fired(self, point: str) -> list[str]:
        """Names of the process logs which show that the failpoint has fired."""
        return [
            path.stem
            for path in sorted((self.folder / "logs").glob("*.log"))
            if f"failpoint {point}: " in path.read_text(encoding="utf-8", errors="replace")
        ]

    async def open(
        self,
        participants: int,
        policy: dict[str, Any],
        odd: dict[str, list[tuple[str, str]]],
        places: dict[str, tuple[str, str]],
    ) -> None:
        """Start everything; participants are called bank-1 and so on."""
        (self.folder / "tickets").mkdir()
        self.variables["PYTHONPATH"] = str(ROOT)
        await asyncio.to_thread(self.prepare, {**MANUAL, **policy})
        await self.start_coordinators()
        accounts = tuple(f"account/a{index + 1}" for index in range(2 * participants))
        for index, hosted in enumerate(agents.place(participants)):
            name = f"bank-{index + 1}"
            listen, advertise = places.get(name, ("127.0.0.1:0", ""))
            self.specs[name] = OddSpec(
                id=name,
                cluster=self.name,
                coordinators=tuple(coordinator.http for coordinator in self.coordinators),
                transport="websocket",
                store=self.store,
                secret_file=self.secret_file,
                agents=tuple(hosted),
                accounts=accounts,
                odd=tuple(odd.get(name, ())),
                listen=listen,
                advertise=advertise,
                local=str(self.folder / "local"),
                takes=self.takes,
                calm=not self.busy,
                durability=policy.get("durability", "epoch"),
            )
        await asyncio.gather(*(self.join(name) for name in self.specs))

    async def join(self, name: str) -> None:
        """Start (again) a participant and wait until it is a member."""
        await self.start_participant(self.specs[name], module="tests.e2e.programs.process")

    async def start_without_waiting(self, spec: OddSpec) -> children.Child:
        """Start a participant process without waiting for it to become a member."""
        self.spawned_count += 1
        path = self.folder / f"alone-{self.spawned_count}.json"
        path.write_bytes(msgspec.json.encode(spec))
        child = await children.start(
            path.stem,
            [sys.executable, "-m", "tests.e2e.programs.process", str(path)],
            log=path.with_suffix(".log"),
            variables=self.variables,
        )
        self.alone.append(child)
        return child

    async def stop(self) -> None:
        """Stop all processes of the cluster, beginning with those of `start_without_waiting`."""
        await asyncio.gather(*(child.stop() for child in self.alone))
        await super().stop()

    # --- epochs ---

    async def begin(self, reason: str = "test") -> int:
        """Start an epoch, retrying until a leader accepts the request, and return its number.

        Do not use this if a fault hits the request itself: a retry could start a second epoch.
        """

        async def started() -> int:
            try:
                return int((await self.call("POST", "/v1/epochs", {"reason": reason}))["epoch"])
            except SnapshotError as error:
                last.append(str(error))
                return 0

        last: list[str] = []
        try:
            return int(await until(started, "an epoch starts"))
        except AssertionError as error:
            raise AssertionError(f"{error}; last: {last[-1:]}") from None

    async def epoch(self, number: int) -> dict[str, Any]:
        """Fetch the current record of an epoch."""
        return await self.call("GET", f"/v1/epochs/{number}?fresh=1")

    async def ended(self, number: int, seconds: float = PATIENCE) -> dict[str, Any]:
        """Wait until the epoch commits or aborts, and return its record."""

        async def found() -> dict[str, Any] | None:
            try:
                record = await self.epoch(number)
            except SnapshotError:
                return None  # an election
            return record if record["state"] in ENDED else None

        record: dict[str, Any] = await until(found, f"epoch {number} ends", seconds)
        return record

    async def commit_one(self) -> dict[str, Any]:
        """Check that the next epoch commits, whatever happened before."""
        record = await self.ended(await self.begin())
        assert record["state"] == "committed", record
        return record

    async def expect_exit(self, child: children.Child, code: int = EXIT_CODE) -> None:
        """Wait until the process exits by itself, and assert its exit code."""
        found = await asyncio.wait_for(child.wait(), PATIENCE)
        child.ended_on_purpose = True
        assert found == code, f"{child.name} ended with {found}:\n{child.last_lines()}"

    async def leader(self) -> Coordinator:
        """Wait for a leader and return it."""
        name, _ = await self.wait_leader()
        return self.coordinator(name)

    async def status_of(self, one: Coordinator, query: str = "") -> tuple[int, dict[str, Any], bool]:
        """Query one coordinator's status. Return the HTTP status, the body, and whether it is the leader."""
        assert self._session is not None
        async with self._session.get(
            f"http://{one.http}/v1/status{query}", timeout=aiohttp.ClientTimeout(total=5)
        ) as response:
            return response.status, await response.json(), response.headers.get("Cleancut-Leader") == "1"

    async def restart(self, one: Coordinator) -> None:
        """Start a coordinator again, and wait until it follows the others."""
        await self.start_coordinator(one)

        async def follows() -> bool:
            try:
                status, document, _ = await self.status_of(one, "?fresh=1")
            except OSError, aiohttp.ClientError, TimeoutError:
                return False
            return status == 200 and bool(document["leader"])

        await until(follows, f"{one.id} follows")

    async def statistics(self, name: str) -> dict[str, int]:
        """Fetch a participant's counters."""
        return await self.ask(name, {"do": "statistics"})

    async def send(self, agent: str, name: str, **fields: str) -> None:
        """Send external input to an agent through the first participant."""
        answer = await self.ask(next(iter(self.specs)), {"do": "send", "agent": agent, "message": [name, fields]})
        assert answer == {"ok": True}

    def signal(self, child: children.Child | None, number: signal.Signals) -> None:
        """Send a signal to one process."""
        assert child is not None
        child._process.send_signal(number)

    # --- final checks ---

    def open_store(self) -> ObjectStore:
        """Open the cluster's object store directly."""
        return open_store(self.store, cluster_name(self.name))

    async def check_invariants(self) -> list[dict[str, Any]]:
        """Assert what must hold at the end of every test, and return the epoch records, oldest first.

        Every epoch is listed once and has ended. An aborted one names the participant, the phase and the cause. The
        store holds one manifest for each committed epoch and for no other, and each manifest verifies offline. Every
        cut of one topology holds the same money and every order. (What a participant had is missing after its death
        until it is restored.)
        """
        listed = (await self.call("GET", "/v1/epochs?limit=1000&fresh=1"))["epochs"]
        history = sorted(listed, key=lambda row: row["epoch"])
        assert [record["epoch"] for record in history] == list(range(1, len(history) + 1)), (
            "a number is missing or twice"
        )
        for record in history:
            assert record["state"] in ENDED, record
            if record["state"] == "aborted":
                assert record["abort"]["phase"], record
                assert record["abort"]["cause"], record
                assert record["abort"]["participant"] or record["abort"]["phase"] in {"operator", "rollback"}, record
                assert record["manifest"] is None
            why = (await self.call("GET", f"/v1/epochs/{record['epoch']}/why"))["sentences"]
            assert why, record
        committed = [record["epoch"] for record in history if record["state"] == "committed"]
        self.check_store(committed)
        return history

    def check_store(self, committed: list[int]) -> None:
        """The checks of `check_invariants` that need only the store, and no running coordinator."""
        store = self.open_store()
        assert summary.committed_epochs(store) == committed
        totals_by_topology: dict[int, set[tuple[int, int]]] = {}
        for number in committed:
            sums = summary.sum_bank(store, number, self.keys, accounts=2 * len(self.specs))
            assert sums.consistent, (number, sums.findings)
            manifest = summary.read_manifest(store, number)
            totals_by_topology.setdefault(manifest.topology, set()).add(
                (sums.total, sums.orders_made - sums.orders_found)
            )
            if self.conserved_through is None or number <= self.conserved_through:
                assert sums.total == sums.expected, sums
                assert sums.orders_found == sums.orders_made, sums
        for version, found in totals_by_topology.items():
            assert len(found) == 1, f"money or orders came and went in topology {version}: {found}"


@asynccontextmanager
async def real_cluster(
    folder: Path,
    *,
    coordinators: int = 1,
    participants: int = 3,
    policy: dict[str, Any] | None = None,
    odd: dict[str, list[tuple[str, str]]] | None = None,
    places: dict[str, tuple[str, str]] | None = None,
    lease_ms: int = 3_000,
    points: dict[str, str] | None = None,
    variables: dict[str, str] | None = None,
    store: Path | None = None,
    takes: bool = False,
    busy: bool = False,
) -> AsyncIterator[RealCluster]:
    """Start a cluster, and stop all its processes on exit.

    Args:
        folder: An existing, empty folder.
        coordinators: The number of coordinators.
        participants: The number of bank participants.
        policy: Settings that override `MANUAL`.
        odd: The agents of `odd_agents` to add to each participant.
        places: The listening address and the advertised address of each participant.
        lease_ms: The participants' lease. 0 uses the policy's silence timeout.
        points: Failpoints and their actions. See `RealCluster.ticket`.
        variables: Environment variables for every process.
        store: The store's folder, if it is not in `folder`.
        takes: Whether participants adopt the agents of one that stays down.
        busy: Use the demo's traffic, which is five times the default, to get messages in flight. It costs almost half
            a core.
    """
    cluster = RealCluster(
        folder,
        coordinator_count=coordinators,
        store_folder=store,
        variables=dict(variables or {}),
        takes=takes,
        busy=busy,
    )
    if lease_ms:
        cluster.variables["CLEANCUT_LEASE_MS"] = str(lease_ms)
    if points:
        cluster.failpoints(points)
    try:
        await cluster.open(participants, policy or {}, odd or {}, places or {})
        yield cluster
    finally:
        await cluster.stop()


def cleancut_command(*arguments: str) -> list[str]:
    """The command as a user runs it."""
    return [sys.executable, "-m", "coordinator.cli", *arguments]


async def cleancut(*arguments: str) -> tuple[int, dict[str, Any], str]:
    """Run the command with ``--json``: exit code, document, standard error."""
    process = await asyncio.create_subprocess_exec(
        *cleancut_command(*arguments, "--json"),
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE)
    assert process.returncode is not None
    return process.returncode, json.loads(out) if out.strip() else {}, err.decode()
