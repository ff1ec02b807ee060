"""Workload `erasure`: an operator forgets and erases customers, who keep paying and repeating their idempotency keys.

The bank does not deduplicate, so it sees every step that runs twice. When the faults have ended, one more erasure must
succeed, and leave nothing of its customer on the hosts' disks (I88).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import aiohttp
import msgspec

from participant import Agent, Context, DidNotHappen, StepFailed, handler, value
from protocol.errors import SnapshotError
from protocol.offline.reader import EpochReader
from simulations.faults.operators.requests import Goal
from simulations.oracles.delivery.calls import messages_in
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster

_ERASED: Final = ("payer/ann", "payer/bea")
_BYSTANDER: Final = "payer/cal"
_FINAL_ERASURE_NS: Final = 20 * SECOND


class Pay(msgspec.Struct, frozen=True):
    """An order that must be charged at most once."""

    order: int
    card: str


def _card_of(agent: str) -> str:
    """Return the personal data that an agent's messages, steps and state contain."""
    return f"card of {agent}"


class Payer(Agent, kind="payer"):
    """Pays a fee for signing up, and then for each order."""

    receipt = value(str, default="")

    def __init__(self, name: str, workload: Erasing) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        """Reach an erased step through its key in a new agent, or through its message after a restore."""
        workload = self._workload
        try:
            await ctx.step(workload.charge, "signup", pay.card, key="signup", resolve=workload.look_up)
        except StepFailed as error:
            workload.step_failed(self.id, error, "erasure.key_reused")
        try:
            self.receipt = await ctx.step(workload.charge, f"order {pay.order}", pay.card, resolve=workload.look_up)
        except StepFailed as error:
            workload.step_failed(self.id, error, "erasure.step_replayed")
        await asyncio.sleep(0.2)  # so that epochs contain messages whose steps are done


class Erasing(WorkloadWithoutTotal):
    """The workload: customers, the bank, and an operator who uses the HTTP API."""

    messages: ClassVar[tuple[type, ...]] = (Pay,)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Payer,)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(self.options.seed, "erasure")
        self._orders: list[str] = []
        """The agent of each order."""
        self._receipts: dict[str, str] = {}
        """By step id."""
        self._owed: set[str] = set()
        """The receipts for the bystander's acknowledged orders, whose log records an erasure rewrites."""
        self._erasing: set[str] = set()
        self._has_savepoint = False
        self._in_savepoint: set[str] = set()
        """The agents whose orders a restore of the savepoint would handle again."""
        self._violations: list[str] = []
        """Raised at the end, because an exception in a step would only fail that step."""

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        return Payer(agent.partition("/")[2], self)

    async def charge(self, item: str, card: str, *, token: str) -> str:
        """Book a payment, and return its receipt."""
        receipt = f"{item} with the {card}"
        if receipt in self._receipts.values():
            self._violations.append(f"{receipt} is charged twice")
        self._receipts[token] = receipt
        await asyncio.sleep(self._random.below(100) / 1000)
        return receipt

    async def look_up(self, token: str) -> str | DidNotHappen:
        """Resolve a payment that a crash has interrupted."""
        return self._receipts.get(token, DidNotHappen())

    def step_failed(self, agent: str, error: StepFailed, probe: str) -> None:
        """Check that only erased steps fail."""
        if agent == _BYSTANDER or "erased" not in str(error):
            self._violations.append(f"a step of {agent} failed: {error}")
        self._cluster.probes.hit(probe)

    def use_api(self, api: ApiWorld) -> None:
        self._clients = api.clients
        api.clients.repeat(self._order, 200 * MS)
        api.clients.repeat(self._erase_any, 700 * MS)

    async def _order(self) -> None:
        if self._orders and self._random.chance(1, 2):
            order = self._random.below(len(self._orders))
        else:
            order = len(self._orders)
            self._orders.append(self._random.pick((*_ERASED, _BYSTANDER)))
        agent = self._orders[order]
        if agent in self._erasing and self._random.chance(3, 4):
            return  # a customer who always returns could never be erased
        with suppress(SnapshotError, TimeoutError):
            async with asyncio.timeout(2):
                await self._clients.any().ingest(agent, Pay(order, _card_of(agent)), token=f"order-{order}")
            if agent == _BYSTANDER:
                self._owed.add(f"order {order} with the {_card_of(agent)}")

    async def _erase_any(self) -> None:
        agent = self._random.pick(_ERASED)
        self._erasing.add(agent)
        problem = await self._erase(agent)
        self._erasing.discard(agent)
        self._cluster.probes.hit("erasure.incomplete" if problem else "erasure.complete")
        if not problem and agent in self._in_savepoint and not self._cluster.healing:
            self._in_savepoint.clear()
            self._cluster.operator.add_goal(Goal(kind="oldest"))

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Pin the first epoch with an unfinished order, to restore it when that customer has been erased."""
        if self._has_savepoint or cluster.healing:
            return
        epoch = reader.manifest.epoch
        messages = messages_in(EpochReader.open(cluster.store.as_written, epoch))
        self._in_savepoint = {message.target for message in messages if message.target in _ERASED}
        if self._in_savepoint:
            self._has_savepoint = True
            self._clients.later(100 * MS, lambda: self._clients.run(self._pin(epoch)))

    async def _pin(self, epoch: int) -> None:
        await self._post(f"epochs/{epoch}/pin", name="before-erasure")

    async def _erase(self, agent: str) -> str:
        """Forget and erase an agent. Return why that is incomplete, or ""."""
        return await self._post(f"agents/{agent}/forget") or await self._post(f"agents/{agent}/erase")

    async def _post(self, path: str, **body: str) -> str:
        """Send an operator's request. Return what went wrong, or ""."""
        cluster = self._cluster
        url = f"http://{self._random.pick(cluster.log.names)}:1/v1/{path}"
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"Authorization": f"Bearer {cluster.keys.token('operator')}"},
        )
        try:
            async with session, asyncio.timeout(10), session.post(url, json=body) as response:
                report = await response.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            return repr(error)
        is_complete = response.ok and not report.get("problems") and not report.get("absent")
        return "" if is_complete else str(report)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        assert cluster.api is not None
        cluster.api.check_requests_complete()
        agent = _ERASED[0]
        problem = "no response"

        async def erase_until_complete() -> None:
            nonlocal problem
            while problem := await self._erase(agent):  # noqa: ASYNC110 - an operator's retries
                await asyncio.sleep(1)

        self._clients.enter(self._clients.run, erase_until_complete())
        cluster.world.run(cluster.world.now + _FINAL_ERASURE_NS, until=lambda: not (problem or self._unpaid()))
        if self._violations:
            raise Violation("I88", self._violations[0])
        if problem:
            raise LivenessViolation("I88", f"{agent} cannot be erased: {problem}")
        if self._unpaid():
            raise LivenessViolation("I88", f"{min(self._unpaid())} was acknowledged, but never charged")
        self._check_disks(agent)

    def _unpaid(self) -> set[str]:
        return self._owed.difference(self._receipts.values())

    def _check_disks(self, agent: str) -> None:
        # The records of this workload are too small to be compressed.
        for participant in self._cluster.participants:
            for folder, files in self._cluster.disk_of(participant).logs.items():
                for name in files.names():
                    if _card_of(agent).encode() in files.read(name):
                        raise Violation("I88", f"{participant}/{folder}/{name} has data of the erased {agent}")
