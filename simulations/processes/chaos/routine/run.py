"""Carries out rounds of routine operations under load, and counts the interventions that they would have needed.

Nothing is ever repaired, so the run stops as soon as something needs an operator.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import time
from collections import Counter
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

import aiohttp

from protocol.errors import SnapshotError
from simulations.processes.chaos import database
from simulations.processes.chaos.fleet import kill
from simulations.processes.chaos.routine.claimants import Claimants
from simulations.processes.chaos.routine.customers import Customers, differences
from simulations.processes.chaos.routine.pager import Pager
from simulations.processes.chaos.routine.setups import start_setup
from simulations.processes.chaos.routine.workers import Workers
from simulations.processes.demo.cluster import ClusterFailed
from simulations.processes.demo.ports import free_ports
from simulations.world.prng import shuffled, stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from simulations.processes.chaos.outcome import Outcome
    from simulations.processes.chaos.routine.workers import Worker
    from simulations.processes.demo.children import Child

OPERATIONS: Final = (
    "deploy",
    "undone-deploy",
    "scale",
    "pause",
    "pause-leader",
    "switchover",
    "database-restart",
    "canary",
)
"""Those of every setup."""
_LOOPBACK: Final = "127.0.0.1"
_BETWEEN_OPERATIONS_MS: Final = (2000, 5000)
_INTERRUPTION_MS: Final = (2000, 6000)
_TRIAL_SECONDS: Final = 12.0
"""Long enough for an extra worker to be given shards and to finish orders."""


def operations(seed: int, *, raft: bool = False, transport: str = "websocket") -> Iterator[str]:
    """Endless rounds, each with every operation of the setup once."""
    kinds = list(OPERATIONS)
    if raft:
        kinds.append("coordinator-restarts")
    if transport == "mqtt":
        kinds.append("broker-restart")
    elif not raft:
        kinds.append("unreachable-joiner")  # With Raft, a joiner whose id sorts first is admitted.
    random = stream(seed, "routine operations")
    while True:
        yield from shuffled(random, kinds)


class RoutineRun:
    """One run. It writes its findings to `outcome`.

    Args:
        folder: An empty folder.
        outcome: Has the seed, the transport, and the numbers of workers and Raft coordinators.
        say: Called with a line for each operation.
    """

    def __init__(self, folder: Path, outcome: Outcome, say: Callable[[str], None]) -> None:
        self._folder = folder
        self._bank = folder / "bank.txt"
        self._outcome = outcome
        self._raft = outcome.coordinators > 0
        self._say = say
        self._random = stream(outcome.seed, "routine details")
        self._release = "old"
        self._failures: list[str] = []

    async def run(self, seconds: float) -> None:
        """Operate for this long, then check the result. No process outlives the call."""
        outcome = self._outcome
        async with AsyncExitStack() as stack:
            await self._set_up(stack)
            work = asyncio.create_task(self._work(seconds))
            watch = asyncio.create_task(self._pager.watch())
            try:
                finished, _ = await asyncio.wait((work, watch), return_when=asyncio.FIRST_COMPLETED)
            finally:
                work.cancel()
                watch.cancel()
                await asyncio.wait((work, watch))
            for task in finished:
                task.result()
        interventions = [*self._failures, *self._pager.pages.values(), *self._customers.unanswered]
        outcome.interventions = len(interventions)
        outcome.problems += interventions
        outcome.inputs = outcome.replies = self._customers.expected.orders
        payments = self._payments()
        outcome.charges = payments.total()
        outcome.charges_duplicated = sum(count > 1 for count in payments.values())
        outcome.consistent = outcome.replies > 0 and not outcome.problems

    async def _set_up(self, stack: AsyncExitStack) -> None:
        logs = self._folder / "logs"
        logs.mkdir()
        self._bank.touch()
        pair = database.pair(self._folder, host=_LOOPBACK, ports=free_ports(2), synchronous=False)
        self._database = await stack.enter_async_context(pair)
        self._setup = await start_setup(
            stack, self._folder, self._database.url, raft=self._raft, transport=self._outcome.transport
        )
        self._workers = Workers(self._setup.worker_settings, self._bank, logs)
        stack.push_async_callback(self._workers.kill_all)
        self._pager = Pager(self._setup.find_api, await stack.enter_async_context(aiohttp.ClientSession()))
        self._customers = Customers(self._setup.client, self._outcome.seed)
        stack.push_async_callback(self._customers.cancel)
        self._claimants = Claimants(self._setup.client, self._outcome.seed, self._bank)
        stack.push_async_callback(self._claimants.cancel)

    async def _work(self, seconds: float) -> None:
        try:
            await self._operate(seconds)
            if not self._customers.unanswered:
                await self._check_work()
                await self._check_cluster()
        except (SnapshotError, TimeoutError) as error:
            self._failures.append(f"{type(error).__name__}: {error}")

    async def _check_cluster(self) -> None:
        self._workers.check_running()
        self._outcome.epochs_committed = (await self._pager.complete_status())["epochs"]["committed"]
        rollbacks = (await self._pager.get("incarnations"))["rollbacks"]
        self._outcome.rollbacks = len(rollbacks)
        if rollbacks:
            raise ClusterFailed(f"the cluster was rolled back: {rollbacks}")

    async def _operate(self, seconds: float) -> None:
        outcome = self._outcome
        for _ in range(outcome.participants):
            await self._workers.start(self._release)
        self._customers.start()
        self._claimants.start()
        self._say(f"{outcome.participants} workers; {seconds:.0f} s of routine operations with seed {outcome.seed}")
        started = time.monotonic()
        await self._sleep(_BETWEEN_OPERATIONS_MS)
        for operation in operations(outcome.seed, raft=self._raft, transport=outcome.transport):
            self._say(f"{time.monotonic() - started:7.2f}  {operation}, on the {self._release} release")
            await self._carry_out(operation)
            await self._sleep(_BETWEEN_OPERATIONS_MS)
            await self._check_cluster()
            outcome.faults[operation] = outcome.faults.get(operation, 0) + 1
            outcome.longest_waits.setdefault(operation, []).append(round(self._customers.take_longest_wait(), 1))
            outcome.seconds = round(time.monotonic() - started, 1)
            if outcome.seconds >= seconds or self._customers.unanswered:
                return

    async def _check_work(self) -> None:
        # Only the new release can show the new state field and run the new kind.
        if self._release == "old":
            self._say("a last deploy of the new release")
            await self._deploy()
        await asyncio.gather(self._claimants.finish(), self._customers.finish())
        expected = self._customers.expected
        expected.payments += await self._claimants.expected_payments()
        for kind, due in expected.records.items():
            found = await self._customers.wait_for_records(kind)
            self._outcome.problems += differences(f"records of {kind}", due, found)
        payments = self._payments()
        self._outcome.problems += differences("payments", expected.payments, payments)
        self._outcome.charges_lost = len(expected.payments - payments)

    def _payments(self) -> Counter[str]:
        return Counter(self._bank.read_text(encoding="utf-8").splitlines())

    async def _sleep(self, range_ms: tuple[int, int]) -> None:
        await asyncio.sleep(self._random.between(*range_ms) / 1000)

    # --- operations ---------------------------------------------------------------------------------------------------

    async def _carry_out(self, operation: str) -> None:
        match operation:
            case "deploy":
                await self._deploy()
            case "undone-deploy":
                await self._undone_deploy()
            case "scale":
                await self._scale()
            case "pause":
                await self._pause(self._random.pick(self._workers.running).process)
            case "pause-leader":
                await self._pause(await self._leader())
            case "switchover":
                await self._database.switch_over()
            case "database-restart":
                await self._database.restart(self._random.between(*_INTERRUPTION_MS) / 1000)
            case "canary":
                await self._crash_canary()
            case "unreachable-joiner":
                await self._join_unreachable()
            case "broker-restart":
                assert self._setup.broker is not None
                await self._restart(self._setup.broker)
            case "coordinator-restarts":
                for coordinator in self._setup.coordinators.values():
                    await self._restart(coordinator)
                    await self._sleep(_BETWEEN_OPERATIONS_MS)
                    await self._pager.complete_status()
            case _:
                raise ValueError(f"{operation!r} is not a routine operation")

    def _other_release(self) -> str:
        return "new" if self._release == "old" else "old"

    async def _replace(self, worker: Worker, release: str) -> Worker:
        successor = await self._workers.start(release)
        await self._workers.stop(worker)
        return successor

    async def _deploy(self) -> None:
        """Roll the other release out to all workers."""
        self._release = self._other_release()
        if self._release == "new":
            self._customers.promotion = True
            await self._customers.set_insurance(insured=True)
        else:
            await self._customers.end_promotion()
        for worker in list(self._workers.running):
            await self._replace(worker, self._release)
        # A later operation may bring the old release back, which cannot continue a turn that has paid a premium.
        await self._customers.set_insurance(insured=False)

    async def _undone_deploy(self) -> None:
        """Give one worker the other release, and revert that."""
        trial = await self._replace(self._workers.running[0], self._other_release())
        await asyncio.sleep(_TRIAL_SECONDS)
        await self._replace(trial, self._release)

    async def _scale(self) -> None:
        """Stop half of the workers at once, and scale up again."""
        surplus = shuffled(self._random, self._workers.running)[: len(self._workers.running) // 2]
        await asyncio.gather(*map(self._workers.stop, surplus))
        for _ in surplus:
            await self._workers.start(self._release)

    async def _leader(self) -> Child:
        leader = (await self._pager.complete_status())["leader"]
        if self._raft:
            return self._setup.coordinators[leader]
        for worker in self._workers.running:
            if worker.participant == leader:
                return worker.process
        raise ClusterFailed(f"the leader is {leader}, which is not one of the running workers")

    async def _restart(self, server: Child) -> None:
        await server.stop()
        await self._sleep(_INTERRUPTION_MS)
        await server.start_again()

    async def _pause(self, process: Child) -> None:
        process.signal(signal.SIGSTOP)
        await self._sleep(_INTERRUPTION_MS)
        process.signal(signal.SIGCONT)

    async def _crash_canary(self) -> None:
        canary = await self._workers.start("new")
        await asyncio.sleep(_TRIAL_SECONDS)
        # A crash during a step rightly leaves that step in doubt, so the load stops first.
        await self._claimants.finish()
        await self._customers.finish()
        await self._customers.wait_for_records("till")
        await self._workers.crash(canary)
        self._customers.start()
        self._claimants.start()

    async def _join_unreachable(self) -> None:
        """Start a worker that advertises a port which never answers. It must get no work, so killing it is harmless."""
        with socket.create_server((_LOOPBACK, 0)) as silent:
            process = await self._workers.spawn(self._release, advertise=f"{_LOOPBACK}:{silent.getsockname()[1]}")
            await asyncio.sleep(_TRIAL_SECONDS)
            await kill(process)
