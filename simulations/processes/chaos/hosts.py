"""Injects network faults between hosts, one at a time, and checks that the cluster's status and logs report them.

Every host can still reach the store and the external bank. Without fencing, a partitioned host that has been replaced
could therefore charge an order that its successor also charges. A *deaf* host can send packets but receives none.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from simulations.processes.chaos.faults import network_rounds
from simulations.processes.chaos.network import ROUTER
from simulations.processes.chaos.status import POLL_SECONDS, has_recovered, status_of
from simulations.processes.demo.agents import CASHIER
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.processes.chaos.faults import NetworkFault
    from simulations.processes.chaos.network import Network
    from simulations.processes.chaos.outcome import Outcome
    from simulations.processes.demo.charges import BankProcess
    from simulations.processes.demo.cluster import LocalCluster

POLICY: Final = {"takeover_after_ms": 1_000, "deadline_ms": 4_000}
"""Overrides of the default chaos policy."""
WAIT_SECONDS: Final = 45.0
"""Timeout for any expected event; generous, to allow for a busy machine."""
ALERT_SECONDS: Final = 8.0
"""An alert is due within 5 s. The rest allows for polling and a busy machine."""
LATE_CHARGE_SECONDS: Final = 1.0
"""How long a replaced host is given to attempt a duplicate charge."""
LOSS_PERCENT: Final = 20
ELECTIONS_MAX: Final = {"deaf-follower": 1, "packet-loss": 3}
"""A busy machine may cause an election by itself."""


class CardService:
    """Serves the card lookup that precedes each charge. Holding a reply stalls a cashier just before it charges."""

    def __init__(self) -> None:
        self.url = ""
        self.waits = asyncio.Event()
        """Set when a request from the held host has arrived."""
        self._slow = ""
        self._released = asyncio.Event()
        application = web.Application()
        application.router.add_get("/{order}", self._look_up)
        self._runner = web.AppRunner(application, access_log=None)

    async def start(self) -> None:
        """Listen where all hosts reach it."""
        await self._runner.setup()
        await web.TCPSite(self._runner, ROUTER, 0).start()
        self.url = f"http://{ROUTER}:{self._runner.addresses[0][1]}"

    def hold(self, address: str) -> None:
        """Withhold replies to this host until `release`."""
        self._slow = address
        self._released.clear()
        self.waits.clear()

    def release(self) -> None:
        """Reply to all held requests."""
        self._slow = ""
        self._released.set()

    async def stop(self) -> None:
        """Stop the server."""
        self.release()
        await self._runner.cleanup()

    async def _look_up(self, request: web.Request) -> web.Response:
        if request.remote == self._slow:
            self.waits.set()
            await self._released.wait()
        return web.Response()


class NetworkNemesis:
    """Injects the faults, and records in the outcome what the cluster did wrong or failed to report."""

    def __init__(
        self,
        cluster: LocalCluster,
        network: Network,
        bank: BankProcess,
        cards: CardService,
        say: Callable[[str], None],
        outcome: Outcome,
    ) -> None:
        self._cluster = cluster
        self._network = network
        self._bank = bank
        self._cards = cards
        self._say = say
        self._participants = sorted(cluster.participants)
        self._clock = asyncio.get_running_loop().time
        self._begun = self._clock()
        self._outcome = outcome

    async def work(self, seed: int, seconds: float) -> None:
        """Run rounds until time is up. A round contains each kind of fault once."""
        for faults in network_rounds(seed, len(self._participants)):
            for fault in faults:
                status = await self._until("all work again", self._is_healthy)
                try:
                    await self._inject(fault, status)
                finally:
                    self._cards.release()
                    await asyncio.to_thread(self._network.heal)
                self._outcome.faults[fault.kind] = self._outcome.faults.get(fault.kind, 0) + 1
                if (terms_max := ELECTIONS_MAX.get(fault.kind)) is not None:
                    terms = (await self._until("all work again", self._is_healthy))["term"] - status["term"]
                    self._log(f"  new terms: {terms}")
                    if terms > terms_max:
                        self._outcome.problems.append(f"{fault.kind} for {fault.seconds:.1f} s has cost {terms} terms")
            self._outcome.seconds = round(self._clock() - self._begun, 1)
            if self._outcome.seconds >= seconds:
                return

    def _is_healthy(self, status: dict[str, Any]) -> bool:
        # The status keeps listing an election as a problem for a minute, so ignore it.
        problems = [problem for problem in status["problems"] if problem["name"] != "elections"]
        return not problems and has_recovered(status, len(self._participants))

    async def _inject(self, fault: NetworkFault, status: dict[str, Any]) -> None:
        leader = status["leader"]
        everybody = list(self._network.addresses)
        match fault.kind:
            case "cut-off":
                await self._cut_off_the_cashier()
            case "peers-cut":
                await self._cut_peers(*(self._participants[index] for index in fault.participants))
            case "deaf-follower":
                followers = [coordinator.id for coordinator in self._cluster.coordinators if coordinator.id != leader]
                deaf = followers[fault.participants[0] % len(followers)]
                self._log(f"{deaf}, a follower, receives no packets for {fault.seconds:.1f} s")
                await asyncio.to_thread(self._network.drop, everybody, [deaf])
                await asyncio.sleep(fault.seconds)
            case "deaf-leader":
                self._log(f"{leader}, the leader, receives no packets")
                await asyncio.to_thread(self._network.drop, everybody, [leader])
                await self._until(
                    "another one leads, and counts the election",
                    lambda now: now["leader"] != leader and now["elections"]["last_minute"] > 0,
                )
            case "packet-loss":
                self._log(f"{LOSS_PERCENT} % of all packets are lost for {fault.seconds:.1f} s")
                await asyncio.to_thread(self._network.drop, everybody, everybody, LOSS_PERCENT)
                await asyncio.sleep(fault.seconds)

    async def _cut_off_the_cashier(self) -> None:
        """Partition the cashier's host, and answer its lookup only after its successor has charged the same order."""
        name = next(member["id"] for member in (await self._listed()).values() if CASHIER in member["agents"])
        self._cards.hold(self._network.addresses[name])
        try:
            await asyncio.wait_for(self._cards.waits.wait(), WAIT_SECONDS)
        except TimeoutError:
            raise ClusterFailed(f"the cashier at {name} made no card lookup within {WAIT_SECONDS:.0f} s") from None
        self._log(f"{name} is cut off from all but the bank and the store, just before a charge")
        await asyncio.to_thread(self._network.cut, [name], list(self._network.addresses))
        charged = len(self._bank.charges())
        await self._until(f"{name} is named as replaced", lambda now: self._reports(now, "replaced", name))
        await self._until("its successor charges", lambda _: len(self._bank.charges()) > charged)
        self._cards.release()
        await asyncio.sleep(LATE_CHARGE_SECONDS)

    async def _cut_peers(self, first: str, second: str) -> None:
        listed = await self._listed()
        addresses = [listed[name]["address"] for name in (first, second)]
        logs = {
            path: path.stat().st_size for path in (self._cluster.participants[name].log for name in (first, second))
        }
        self._log(f"{first} and {second} cannot reach each other")
        await asyncio.to_thread(self._network.cut, [first], [second])
        begun = self._clock()
        await self._until("an alert has both addresses", lambda now: self._reports(now, "unreachable-peer", *addresses))
        took = round(self._clock() - begun, 1)
        self._outcome.alert_seconds.append(took)
        self._log(f"  an alert names them after {took} s")
        if took > ALERT_SECONDS:
            self._outcome.problems.append(f"the partition between {first} and {second} took {took} s to raise an alert")

        def both_have_logged(_: object) -> bool:
            new = [path.read_bytes()[size:].decode(errors="replace").splitlines() for path, size in logs.items()]
            return all(any(all(address in line for address in addresses) for line in lines) for lines in new)

        await self._until("both logs have both addresses", both_have_logged)

    @staticmethod
    def _reports(status: dict[str, Any], problem: str, *words: str) -> bool:
        return any(
            entry["name"] == problem and all(word in entry["detail"] for word in words) for entry in status["problems"]
        )

    async def _listed(self) -> dict[str, dict[str, Any]]:
        document = await self._cluster.call("GET", "/v1/participants")
        return {member["id"]: member for member in document["participants"]}

    async def _until(self, description: str, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Poll the status until the condition holds, and return that status."""
        deadline = self._clock() + WAIT_SECONDS
        status = dict[str, Any]()
        while self._clock() < deadline:
            status = await status_of(self._cluster)
            if status and condition(status):
                return status
            await asyncio.sleep(2 * POLL_SECONDS)
        problems = "; ".join(f"{problem['name']}: {problem['detail']}" for problem in status.get("problems", ()))
        raise ClusterFailed(
            f"timed out after {WAIT_SECONDS:.0f} s waiting until {description}; problems: {problems or 'none'}"
        )

    def _log(self, line: str) -> None:
        self._say(f"{self._clock() - self._begun:7.2f}  {line}")
