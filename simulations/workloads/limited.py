"""Workload `limits`: a large tenant, small ones and an urgent kind share one `Limit`.

Steps fail and are retried, are abandoned while they wait, and nest. `simulations.oracles.limits` checks the run.
In a quarter of the runs one more tenant also needs a monthly budget, which it uses up.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, Backoff, Context, Limit, NotDone, Retry, current, handler, limited, report_usage
from protocol.errors import SnapshotError
from simulations.oracles.limits import BUDGET, PAYER, LimitedCall, LimitOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_ESTIMATE: Final = 100
_RETRY: Final = Retry(attempts=2, backoff=Backoff(first=0.01))
_BUDGET: Final = Limit(
    "spending", rate="9/month", burst="100%", per="tenant", overrides={PAYER: {"rate": f"{BUDGET}/month"}}
)
_STALLED_NS: Final = 30 * SECOND
_POLL_NS: Final = 200 * MS


class Job(msgspec.Struct, frozen=True):
    """Steps that a turn starts together."""

    name: str
    tenant: str
    steps: tuple[tuple[str, int], ...]
    """The shape of each step, and how many milliseconds its request takes."""


class Reader(Agent, kind="reader"):
    """Runs the steps of a job."""

    urgency: ClassVar[int] = 0
    process: ParticipantProcess

    def __init__(self, name: str, workload: Limited) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        """Run all steps at once."""
        await asyncio.gather(*(self._step(ctx, job, number) for number in range(len(job.steps))))
        self._workload.unfinished.pop(job.name, None)

    async def _step(self, ctx: Context, job: Job, number: int) -> None:
        oracle = self._workload.oracle
        shape, ms = job.steps[number]
        service = _Service(oracle, LimitedCall(self.process, job.tenant, self.urgency, _ESTIMATE - ms % 40), shape, ms)
        request = self._workload.limited_request

        async def outer(_number: int) -> None:
            await current().step(request, service, intent=number, repeatable=True)

        if job.tenant == PAYER:
            await ctx.step(limited(_BUDGET)(request), service, intent=number, repeatable=True)
            return
        oracle.waiting[service.call] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.3 if shape == "impatient" else None):
                    if shape == "nested":
                        await ctx.step(limited(self._workload.limit, tokens=1)(outer), number, repeatable=True)
                    else:
                        await ctx.step(request, service, intent=number, repeatable=True, retry=_RETRY)
        finally:
            oracle.waiting.pop(service.call, None)


class UrgentReader(Reader, kind="urgent", priority=1):
    """The same with priority."""

    urgency: ClassVar[int] = 1


class _Service:
    """The requests of one step."""

    def __init__(self, oracle: LimitOracle, call: LimitedCall, shape: str, ms: int) -> None:
        self.call = call
        self._oracle = oracle
        self._fails = shape == "retried"
        self._ms = ms

    def __cleancut_parts__(self) -> tuple[object, ...]:
        return ()

    async def request(self) -> None:
        call = self.call
        self._oracle.started(call)
        try:
            await asyncio.sleep(self._ms / 1000)
        finally:
            del self._oracle.running[call]
        if self._fails:
            self._fails = False
            self.call = LimitedCall(call.process, call.tenant, call.priority, call.tokens)
            call.tokens = 0  # the service does not count a request that it has refused
            raise NotDone("the service is busy")
        report_usage(input_tokens=call.tokens)


class Limited(WorkloadWithoutTotal):
    """The workload. Each participant declares one agent for each tenant."""

    has_external_effects: ClassVar[bool] = True
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        random = self._random = stream(self.options.seed, "limited jobs")
        seconds = random.pick((1, 1, 2, 6))
        concurrency = random.between(2, 4)
        requests = random.pick((7, 12, 40)) * seconds
        tokens = random.pick((700, 1200, 4000)) * seconds
        # The pace of a rate would hide some bugs in counting the running steps.
        has_rates = random.chance(1, 2)
        self._long_one_in = 50 if has_rates else 8
        if not has_rates:
            requests = tokens = 1_000_000
        self.limit = Limit(
            "model",
            concurrency=concurrency,
            rate=f"{requests}/{seconds}s" if has_rates else None,
            tokens=f"{tokens}/{seconds}s" if has_rates else None,
            fair_by="tenant",
        )
        self.limited_request = limited(self.limit, tokens=_ESTIMATE)(_Service.request)
        self.oracle = LimitOracle(cluster, concurrency, requests, tokens, seconds * SECOND)
        self.unfinished: dict[str, None] = {}
        self._jobs = 0
        for worker in self.targets:
            self._plan(worker, "large", random.between(6, 11), 0)
            self._plan(worker, "small", 2, random.between(SECOND // 2, 2 * SECOND))
        self._plan("p1", "chat", random.pick((1, 1, 1, 1, 26)), random.between(SECOND // 2, 2 * SECOND))
        if self._has_budget:
            # Most of these steps wait to the end, so the check for leaks also shows that they hold no permit.
            for worker in self.targets:
                self._submit(worker, PAYER, (("plain", 300),) * (BUDGET + 1), 0)

    @property
    def _has_budget(self) -> bool:
        return self.options.seed % 8 in {4, 6}

    def agents(self, participant: str) -> list[Agent]:
        readers = [Reader(f"{tenant}-{participant}", self) for tenant in ("large", "small")]
        if self._has_budget:
            readers.append(Reader(f"{PAYER}-{participant}", self))
        return [*readers, UrgentReader(f"chat-{participant}", self)]

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        for agent in process.agents:
            assert isinstance(agent, Reader)
            agent.process = process

    def _plan(self, worker: str, tenant: str, count: int, delay_ns: int) -> None:
        random = self._random
        shapes = ("plain",) * 9 + ("retried", "nested", "impatient")
        # A few steps outlast a lease and a failover.
        lengths = [5000 if random.chance(1, self._long_one_in) else random.between(20, 400) for _ in range(count)]
        self._submit(worker, tenant, tuple((random.pick(shapes), ms) for ms in lengths), delay_ns)

    def _submit(self, worker: str, tenant: str, steps: tuple[tuple[str, int], ...], delay_ns: int) -> None:
        """Send a job until it is acknowledged."""
        self._jobs += 1
        job = Job(f"job-{self._jobs}", tenant, steps)
        agent = f"{'urgent' if tenant == 'chat' else 'reader'}/{tenant}-{worker}"
        if tenant != PAYER:
            self.unfinished[job.name] = None
        acknowledged = []

        async def send(process: ParticipantProcess) -> None:
            with suppress(SnapshotError):
                acknowledged.append(
                    await process.participant.ingest(agent, job, token=job.name, labels={"tenant": tenant})
                )

        def attempt() -> None:
            if acknowledged:
                return
            process = self._cluster.participant(worker)
            if process is not None and process.member and process.asleep is None:
                process.enter(lambda: process.run(send(process), name="user"))
            self._cluster.world.after(_POLL_NS, self._random, attempt)

        self._cluster.world.after(delay_ns + 1, self._random, attempt)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Finish all jobs, and then check that every permit can still be used."""
        oracle = self.oracle
        world = cluster.world
        healed_at = world.now
        while self.unfinished:
            if world.now > max(healed_at, oracle.last_start) + _STALLED_NS:
                raise LivenessViolation("I91", f"no step starts, although {', '.join(self.unfinished)} still wait")
            world.run(world.now + _POLL_NS)
        oracle.peak = 0
        self._submit("p1", "small", (("plain", 60_000),) * oracle.concurrency, 0)
        world.run(world.now + _STALLED_NS, until=lambda: oracle.peak == oracle.concurrency)
        oracle.check_no_leak()
