"""The chaos run for ``--hosts --log postgres``: the fleet of ``docs/fleet.md`` permanently loses hosts and their disks.

The fleet is set up with the CLI, as in that guide: HTTPS, a key for ``worker-*``, and an access token for the callers.
Callers place orders with customer agents, which charge an external bank and record each order in their book.

Rolling deploys run throughout. The host that replaces a lost one is the first with a higher ``state_version``, and each
further failure is followed by the graceful shutdown of one old host. Most failures thus hit while two versions run.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import signal
import ssl
import sys
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, get_args

import aiohttp

from participant import Client
from protocol.errors import SnapshotError
from simulations.processes.chaos import database
from simulations.processes.chaos.callers import Callers
from simulations.processes.chaos.faults import FleetKind, fleet_faults
from simulations.processes.chaos.network import ROUTER
from simulations.processes.chaos.status import ANSWER_SECONDS, POLL_SECONDS
from simulations.processes.demo import charges, children
from simulations.processes.demo.cluster import ClusterFailed
from simulations.processes.demo.outside import audit
from simulations.processes.demo.wallet import audit_wallet

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from simulations.processes.chaos.faults import FleetFault
    from simulations.processes.chaos.network import Network
    from simulations.processes.chaos.outcome import Outcome

COORDINATORS: Final = ("c1", "c2", "c3")
POLICY: Final = (
    "--interval=2s",
    "--deadline=10s",
    "--silence-timeout=3s",
    "--takeover-after=1s",
    "--max-rollbacks=0",
    "--rollback-window=2s",
)
WAIT_SECONDS: Final = 90.0
"""Timeout for any expected event; generous, to allow for a busy machine."""


class Fleet:
    """One run, which writes its findings to `outcome`.

    Args:
        folder: An empty folder.
        network: A network that already has the hosts in `COORDINATORS`.
        outcome: Provides the seed and the number of workers.
        say: Called with progress messages.
    """

    kinds: tuple[str, ...] = get_args(FleetKind)
    allows_rollbacks = True

    def __init__(self, folder: Path, network: Network, outcome: Outcome, say: Callable[[str], None]) -> None:
        self._folder = folder
        self._network = network
        self._outcome = outcome
        self._say = say
        self._keys = folder / "cluster"
        self._clock = asyncio.get_running_loop().time
        self._begun = self._clock()
        self._stack = AsyncExitStack()
        self._coordinators: dict[str, children.Child] = {}
        self._workers: dict[str, children.Child] = {}
        """The workers that are expected to be members."""
        self._versions: dict[str, int] = {}

    async def run(self, seconds: float, store: str, durability: str) -> None:
        """Inject at least one failure, then check the results. No process outlives the call."""
        outcome = self._outcome
        try:
            async with self._stack:
                callers = await self._set_up(store, durability)
                await callers.payouts()  # starts the wallets
                self._say(f"{outcome.participants} workers work; {seconds:.0f} s of failures by seed {outcome.seed}")
                self._begun = self._clock()
                for fault in fleet_faults(outcome.seed, outcome.participants, self.kinds):
                    await asyncio.sleep(fault.pause)
                    await self._inject(fault)
                    outcome.faults[fault.kind] = outcome.faults.get(fault.kind, 0) + 1
                    await self._deploy()
                    await callers.ask_again()
                    outcome.seconds = round(self._clock() - self._begun, 1)
                    if outcome.seconds >= seconds:
                        break
                books, ledger, records = await callers.books(), self._bank.charges(), callers.records
                outcome.problems += records.problems(books, ledger)
                for wallet, booked in (await callers.payouts()).items():
                    outcome.payouts += len(booked)
                    outcome.problems += audit_wallet(wallet, booked, self._bank.payouts())
                outcome.inputs, outcome.replies = len(records.acknowledged), len(records.replies)
                outcome.agents, outcome.charges = len(books), len(ledger)
                report = audit(ledger, (line.order for book in books.values() for line in book))
                outcome.charges_duplicated, outcome.charges_lost = len(report.duplicated), len(report.lost)
                outcome.epochs_committed = (await self._get("status"))["epochs"]["committed"]
                outcome.rollbacks = len((await self._get("incarnations"))["rollbacks"])
                if outcome.rollbacks and not self.allows_rollbacks:
                    outcome.problems.append(f"{outcome.rollbacks} rollbacks, and no failure here needs one")
        except SnapshotError as error:
            outcome.problems.append(f"{type(error).__name__}: {error}")
        outcome.consistent = outcome.replies > 0 and not outcome.problems

    async def _set_up(self, store: str, durability: str) -> Callers:
        (self._folder / "logs").mkdir()
        self._urls = [f"https://{self._network.addresses[name]}:7400" for name in COORDINATORS]
        self._database = await self._stack.enter_async_context(database.database(self._folder))
        self._bank = await charges.start_bank(self._folder, ROUTER)
        self._stack.push_async_callback(self._bank.child.stop)
        addresses = ",".join(f"{name}={self._network.addresses[name]}:7500:7400" for name in COORDINATORS)
        settings = (f"--cluster=chaos-{secrets.token_hex(4)}", f"--store={store}", f"--durability={durability}")
        await self._command("keys", "init", str(self._keys), f"--coordinators={addresses}", *settings)
        await self._command("keys", "participant", "worker-*", f"--into={self._folder / 'worker-keys'}")
        for name in COORDINATORS:
            config = f"--config={self._keys / name}.toml"
            self._coordinators[name] = await self._start(name, "coordinator.runtime.service", config)
        authority = self._keys / "tls" / "ca.pem"
        self._session = await self._stack.enter_async_context(
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=authority)),
                headers={"Authorization": f"Bearer {await self._command('keys', 'token', 'viewer')}"},
                timeout=aiohttp.ClientTimeout(total=3 * ANSWER_SECONDS),
            )
        )
        await self._fill_up(first=True)
        await self._command("policy", "set", *POLICY)
        token = await self._command("keys", "token", "client", "--name=callers", "--kind=customer", "--kind=wallet")
        callers = Callers(Client(coordinators=self._urls, token=token, ca_file=authority), self._outcome.seed)
        self._stack.push_async_callback(callers.stop)
        await self._until("the bank charges", "status", lambda _: bool(self._bank.charges()))
        return callers

    async def _inject(self, fault: FleetFault) -> None:
        victim, second_victim = (list(self._workers)[index] for index in fault.participants)
        if fault.kind == "cut-off":
            self._log(f"{victim} is cut off from all but the callers, the database, the bank and the store")
            child = self._workers.pop(victim)
            await asyncio.to_thread(self._network.cut, [victim], [*COORDINATORS, *self._workers])
            # If it was the only one with the newest code, its agents wait for another such host.
            await (self._until_all_work() if len(self._old()) < len(self._workers) else self._fill_up())
            await self._vanish(child)
            await asyncio.to_thread(self._network.heal)
        elif fault.kind != "database":
            with suppress(ClusterFailed):
                await self._bank.wait_charge()
            await self._vanish(self._workers.pop(victim))
        if fault.kind in {"database", "vanish-and-database"}:
            self._log(f"PostgreSQL crashes, and stays down for {fault.seconds:.1f} s")
            await database.crash(self._database)
            await asyncio.sleep(fault.seconds)
            await database.start_again(self._database)
        elif fault.kind == "vanish-twice":
            await asyncio.sleep(fault.seconds)
            await self._vanish(self._workers.pop(second_victim))
        elif fault.kind == "vanish-and-leader":
            await asyncio.sleep(fault.seconds)
            leader = self._coordinators[(await self._get("status"))["leader"]]
            self._log(f"SIGKILL to {leader.name}, the leader")
            await kill(leader)
            await leader.start_again()

    async def _vanish(self, child: children.Child) -> None:
        self._log(f"{child.name} vanishes with its disk")
        await asyncio.to_thread(self._network.unplug, child.name)
        await kill(child)
        shutil.rmtree(self._folder / child.name, ignore_errors=True)
        self._outcome.participant_kills += 1

    def _old(self) -> list[str]:
        return [name for name in self._workers if self._versions[name] < self._outcome.version]

    async def _deploy(self) -> None:
        """Replace lost workers with the newest version, and advance the rolling deploy by one host."""
        old = self._old()
        if not old and len(self._workers) < self._outcome.participants:
            self._outcome.version += 1
            self._log(f"version {self._outcome.version} is deployed")
        await self._fill_up()
        if old:
            self._log(f"SIGTERM to {old[0]}, which has version {self._versions[old[0]]}")
            child = self._workers.pop(old[0])
            child.signal(signal.SIGTERM)
            if code := await child.wait():
                raise ClusterFailed(
                    f"{child.name} did not shut down gracefully (exit code {code}): {child.last_lines(3)}"
                )
            await self._fill_up()

    async def _fill_up(self, *, first: bool = False) -> None:
        """Add workers, each with a new id, until the fleet is at full size."""
        while len(self._workers) < self._outcome.participants:
            name = f"worker-{len(self._network.addresses) - len(self._coordinators) + 1}"
            await asyncio.to_thread(self._network.add, name)
            arguments = (*self._settings(name), self._bank.url)
            version = self._versions[name] = self._outcome.version
            self._workers[name] = await self._start(
                name, "simulations.processes.chaos.worker", *arguments, str(version)
            )
        await self._until_all_work(epoch=not first)

    def _settings(self, name: str) -> tuple[str, ...]:
        """A worker's id, keys, disk and database."""
        return name, str(self._folder / "worker-keys"), str(self._folder / name), database.URL

    def _host_of(self, member: dict[str, Any]) -> str:
        return str(member["id"])

    async def _until_all_work(self, *, epoch: bool = True) -> None:
        def members(now: dict[str, Any]) -> bool:
            return sorted(map(self._host_of, now["members"])) == sorted(self._workers)

        await self._until(f"the members are {', '.join(self._workers)}", "topology", members)
        if epoch:
            newest = (await self._get("status"))["epochs"]["newest_committed"]
            await self._until("an epoch commits", "status", lambda now: now["epochs"]["newest_committed"] > newest)
            self._log(f"  {', '.join(self._workers)} work")

    async def _until(self, description: str, route: str, condition: Callable[[dict[str, Any]], bool]) -> None:
        deadline = self._clock() + WAIT_SECONDS
        while not condition(await self._get(route)):
            if self._clock() > deadline:
                problems = json.dumps((await self._get("status"))["problems"])
                raise ClusterFailed(
                    f"timed out after {WAIT_SECONDS:.0f} s waiting until {description}; problems: {problems}"
                )
            await asyncio.sleep(2 * POLL_SECONDS)

    async def _get(self, route: str) -> dict[str, Any]:
        """Read an API route, with ``fresh=1``, from any coordinator that responds."""
        deadline = self._clock() + WAIT_SECONDS
        while self._clock() < deadline:
            self._check_running()
            for url, options in await self._endpoints():
                with suppress(TimeoutError, aiohttp.ClientError):
                    async with self._session.get(
                        f"{url}/v1/{route}?fresh=1", raise_for_status=True, **options
                    ) as response:
                        return dict(await response.json())
            await asyncio.sleep(POLL_SECONDS)
        raise ClusterFailed(f"no coordinator has answered for {WAIT_SECONDS:.0f} s")

    async def _endpoints(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the API's base URLs, each with its request options."""
        return [(url, {}) for url in self._urls]

    def _check_running(self) -> None:
        for child in (*self._workers.values(), *self._coordinators.values()):
            if not child.running:
                raise ClusterFailed(f"{child.name} ended by itself with {child.returncode}: {child.last_lines(3)}")

    def _variables(self) -> dict[str, str]:
        """Return extra environment variables for each host."""
        return {}

    async def _start(self, host: str, module: str, *arguments: str) -> children.Child:
        command = [*self._network.on(host), sys.executable, "-m", module, *arguments]
        child = await children.start(
            host, command, log=self._folder / "logs" / f"{host}.log", variables=self._variables()
        )
        self._stack.push_async_callback(kill, child)
        return child

    async def _command(self, *arguments: str) -> str:
        """Run a ``cleancut`` command, and return its first line of output."""
        command = [sys.executable, "-m", "coordinator.cli", *arguments]
        log = self._folder / "logs" / "command.log"
        child = await children.start("cleancut", command, log=log, variables={"CLEANCUT_DIR": str(self._keys)})
        if await child.wait():
            raise ClusterFailed(f"`cleancut {' '.join(arguments)}` has failed: {child.last_lines(3)}")
        return await child.read_line()

    def _log(self, line: str) -> None:
        self._say(f"{self._clock() - self._begun:7.2f}  {line}")


async def kill(child: children.Child) -> None:
    """Send SIGKILL, and wait for the process to exit."""
    child.kill()
    await child.wait()
