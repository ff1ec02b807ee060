"""The chaos run for ``--database``: workers configured with only a URL, on PostgreSQL with a synchronous standby.

Client load, rolling deploys and final checks come from `Fleet`. Here a rollback also fails the run, as does a worker
that exits unexpectedly. A host that *vanishes* is lost with its disk, without closing its connections.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final, get_args
from urllib.parse import urlsplit

import aiohttp

from coordinator.runtime.database.worker import SILENCE_VARIABLE
from participant import Client
from protocol.errors import StoreError
from protocol.postgres.cluster import Cluster, read_cluster
from protocol.postgres.pool import Pool
from simulations.processes.chaos import database
from simulations.processes.chaos.callers import Callers
from simulations.processes.chaos.faults import OneUrlKind
from simulations.processes.chaos.fleet import WAIT_SECONDS, Fleet, kill
from simulations.processes.chaos.network import ROUTER
from simulations.processes.chaos.status import ANSWER_SECONDS, POLL_SECONDS
from simulations.processes.demo import charges
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from simulations.processes.chaos.faults import FleetFault

SECONDS: Final = 600.0
_REPLACED_SECONDS: Final = 3.0
"""A worker that is unavailable for this long has been replaced."""


class DatabaseFleet(Fleet):
    """A `Fleet` without separate coordinators, so its network starts with no hosts."""

    kinds = get_args(OneUrlKind)
    allows_rollbacks = False
    silence: str | None = "2s"
    """The silence timeout, short enough for a pause to cause a failover; None: the default."""

    def _variables(self) -> dict[str, str]:
        return {SILENCE_VARIABLE: self.silence or ""}

    async def _set_up(self, store: str, durability: str) -> Callers:
        del store, durability
        (self._folder / "logs").mkdir()
        self._pair = await self._stack.enter_async_context(database.pair(self._folder))
        self._pool = self._stack.enter_context(closing(Pool(self._pair.url)))
        self._bank = await charges.start_bank(self._folder, ROUTER)
        self._stack.push_async_callback(self._bank.child.stop)
        timeout = aiohttp.ClientTimeout(total=3 * ANSWER_SECONDS)
        self._session = await self._stack.enter_async_context(aiohttp.ClientSession(timeout=timeout))
        await self._fill_up(first=True)
        self._callers = Callers(Client(database=self._pair.url), self._outcome.seed)
        self._stack.push_async_callback(self._callers.stop)
        await self._until("the bank charges", "status", lambda _: bool(self._bank.charges()))
        return self._callers

    def _settings(self, name: str) -> tuple[str, ...]:
        del name
        return "", "", "", self._pair.url

    def _host_of(self, member: dict[str, Any]) -> str:
        address = urlsplit(member["address"]).hostname
        return next(name for name, candidate in self._network.addresses.items() if candidate == address)

    async def _inject(self, fault: FleetFault) -> None:
        victim, second_victim = (list(self._workers)[index] for index in fault.participants)
        leader = self._host_of({"address": (await self._cluster()).leader})
        kind = fault.kind.removesuffix("-leader")
        outage_seconds = _REPLACED_SECONDS + fault.seconds
        victim = victim if kind == fault.kind else leader
        self._log(f"{fault.kind}, while {leader} leads")
        with suppress(ClusterFailed):
            await self._bank.wait_charge()
        self._callers.longest_wait()
        if kind == "kill":
            self._log(f"SIGKILL to {victim}")
            await kill(self._workers.pop(victim))
        elif kind == "pause":
            self._log(f"{victim} is paused for {outage_seconds:.1f} s")
            self._workers[victim].signal(signal.SIGSTOP)
            await asyncio.sleep(outage_seconds)
            self._workers[victim].signal(signal.SIGCONT)
        elif kind == "cut-off":
            self._log(f"{victim} is cut off from the other workers for {outage_seconds:.1f} s")
            await asyncio.to_thread(self._network.cut, [victim], list(self._workers))
            await asyncio.sleep(outage_seconds)
            await asyncio.to_thread(self._network.heal)
        elif kind != "failover":
            for name in list(self._workers) if kind == "vanish-all" else [victim]:
                await self._vanish(self._workers.pop(name))
        if kind == "vanish-twice":
            await asyncio.sleep(fault.seconds)
            await self._vanish(self._workers.pop(second_victim))
        elif kind.endswith("failover"):
            await self._fail_over(fault.seconds)
        # If the only worker with the newest code has gone, its agents wait for another such one.
        if len(self._old()) < len(self._workers):
            await self._until_all_work()
            waited = round(self._callers.longest_wait(), 1)
            self._outcome.longest_waits.setdefault(fault.kind, []).append(waited)
            self._log(f"  the slowest caller has waited for {waited} s")

    async def _fail_over(self, seconds: float) -> None:
        self._log(f"the primary vanishes with its disk, and the standby is promoted after {seconds:.1f} s")
        await asyncio.to_thread(self._network.silence, self._pair.primary)
        await self._pair.lose_primary()
        await asyncio.sleep(seconds)
        await self._pair.promote()
        await asyncio.to_thread(self._network.heal)
        await self._pair.add_standby()
        self._log("  it has a new standby, so commits resume")

    async def _cluster(self) -> Cluster:
        """Read the cluster's record from the database, waiting until it has a leader."""
        deadline = self._clock() + WAIT_SECONDS
        while self._clock() < deadline:
            self._check_running()
            with suppress(StoreError):
                cluster = await asyncio.to_thread(read_cluster, self._pool)
                if cluster and cluster.leader:
                    return cluster
            await asyncio.sleep(2 * POLL_SECONDS)
        raise ClusterFailed(f"no leader was elected within {WAIT_SECONDS:.0f} s")

    async def _endpoints(self) -> list[tuple[str, dict[str, Any]]]:
        cluster = await self._cluster()
        headers = {"Authorization": f"Bearer {cluster.keys.token('viewer')}", "Connection": "close"}
        return [(cluster.leader, {"ssl": cluster.trust(), "headers": headers})]
