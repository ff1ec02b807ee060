"""Workload `failing`: workers send jobs to themselves and to each other, and depend on a service that has outages.

There is one worker kind per failure policy: keep retrying, dead-letter, or stop. At random times an operator retries or
drops dead letters and resumes stopped agents. `simulations.oracles.delivery.dead_letters` checks the results.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final, cast

import msgspec

from participant import Agent, Backoff, Context, Retry, StepFailed, Stop, Stopped, handler, keyed, value
from participant.machine.events import DeadLetter
from protocol.control.operator_requests import DecideLetters, ResumeAgent
from simulations.oracles.delivery.dead_letters import FailureOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.names import first_of
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.agents.failures.policies import DeadLettered
    from participant.agents.hosting.host import AgentHost
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

ATTEMPTS: Final = 2
"""Number of attempts before a `Hasty` or `Strict` worker gives up."""
_SOON: Final = Backoff(first=0.05)


class Job(msgspec.Struct, frozen=True):
    """A worker keeps its jobs with even numbers, and gives the others away."""

    origin: str
    number: int


class Due(msgspec.Struct, frozen=True):
    """A worker's own timer."""


class Worker(Agent, kind="patient"):
    """An agent with the default failure policy."""

    origin = value(str, default="")
    """Identifies this worker's jobs across renames. It changes if the agent restarts with fresh state."""
    made = value(int, default=0)
    done = keyed(str, list[int])
    """Origin -> numbers of the jobs that it has handled, in order."""

    def __init__(self, name: str, workload: Failing) -> None:
        super().__init__(name)
        self._workload = workload
        self.process: ParticipantProcess

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        self.origin = ctx.message_id.hex()[:12]
        ctx.after(self._workload.tick, Due())

    @handler
    def on_due(self, ctx: Context, due: Due) -> None:
        """Make two jobs."""
        workload = self._workload
        if not workload.switch.on:
            return
        participants = workload.reach(first_of(self.id.partition("/")[2]))
        other = f"{self.kind}/{participants[ctx.message_id[0] % len(participants)]}"
        ctx.send(self.id, Job(self.origin, self.made))
        ctx.send(workload.names.name_in(int(self.process.machine.incarnation), other), Job(self.origin, self.made + 1))
        self.made += 2
        ctx.after(workload.tick, Due())

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        """Process a job, or fail if the service is down."""
        workload = self._workload
        workload.oracle.attempt(self.process, ctx, cast("Retry", self.failure).backoff)
        if self.kind != Worker.kind and job.number % 4 == 0:
            await ctx.step(workload.call, f"reserve {job}", idempotent=True)
            await ctx.step(workload.call, f"charge {job}", idempotent=True)
        if workload.is_down():
            raise ConnectionError("the service is down")
        self.done[job.origin] = [*self.done.get(job.origin, ()), job.number]


class Hasty(Worker, kind="hasty"):
    """A worker whose failed jobs become dead letters."""

    failure = Retry(attempts=ATTEMPTS, backoff=_SOON, order="sender")


class Strict(Worker, kind="strict"):
    """A worker that stops rather than skip a failed job."""

    failure = Retry(attempts=ATTEMPTS, backoff=_SOON, then=Stop())


_KINDS: Final = {kind.kind: kind for kind in (Worker, Hasty, Strict)}


class Failing(WorkloadWithoutTotal):
    """The workload: three workers on each participant, the service, and the operator."""

    messages: ClassVar[tuple[type, ...]] = (Job, Due)
    has_external_effects: ClassVar[bool] = True
    may_differ_in_replay = True  # a worker may be switched off, and the operator may not retry a letter again
    kinds: ClassVar[tuple[type[Agent], ...]] = tuple(_KINDS.values())

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.tick = max(options.tick_ns, 600 * MS) / SECOND
        self.oracle = FailureOracle(Job, unordered=Hasty.kind)
        self._random = stream(options.seed, "failing")
        self._outage_ns = log_uniform(self._random, 400 * MS, 3 * SECOND)
        self._look_ns = log_uniform(self._random, 300 * MS, 2 * SECOND)
        self._refused: dict[str, bool] = {}
        """Step id -> whether the service refused it. A retry with the same id gets the same response."""
        self._cluster: SimulatedCluster

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster

    def agents(self, participant: str) -> list[Agent]:
        """One worker of each kind."""
        return [self.take(self.names.declared(f"{kind}/{participant}")) for kind in _KINDS]

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return _KINDS[kind](name, self)

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        for agent in process.agents:
            self.taken(process, agent)

    def taken(self, process: ParticipantProcess, agent: Agent) -> None:
        cast("Worker", agent).process = process

    def reach(self, home: str) -> list[str]:
        """The participants whose workers get jobs from this one's."""
        return list(names_of(self.options) if self.options.elsewhere else self.targets[home] or (home,))

    # --- the service --------------------------------------------------------------------------------------------------

    def is_down(self) -> bool:
        """Whether the service is down, as it is for half of the fault phase."""
        now = self._cluster.world.now
        return now < self.options.faults_ns and now // self._outage_ns % 2 == 1

    async def call(self, what: str, token: str) -> None:
        """The step function that calls the service. Charges are refused during an outage."""
        if self._refused.setdefault(token, what.startswith("charge") and self.is_down()):
            self._cluster.probes.hit("letter.step_failed")
            raise StepFailed("refused")
        self.oracle.carried_out(what, token)

    # --- the operator -------------------------------------------------------------------------------------------------

    def begin(self, process: ParticipantProcess) -> None:
        self.oracle.begins(process)
        if not process.users_started:
            process.users_started = True
            process.later(self._random.below(self._look_ns), self._poll, process)

    def _poll(self, process: ParticipantProcess) -> None:
        for host in process.hosts if process.member else ():
            if host.stopped or host.dead_letters:
                process.run(self._decide(process, host), name="operator")
        process.later(1 + self._random.below(2 * self._look_ns), self._poll, process)

    async def _decide(self, process: ParticipantProcess, host: AgentHost) -> None:
        if host.stopped:
            await self.oracle.decided(process, ResumeAgent(agent=host.id), ())
            return
        chosen = [letter for letter in host.dead_letters.all() if not self.switch.on or self._random.chance(2, 3)]
        ids = tuple(letter.message.id.hex() for letter in chosen)
        request = DecideLetters(retry=bool(self._random.chance(3, 4)), ids=ids, agent=host.id)
        await self.oracle.decided(process, request, chosen)

    # --- checks -------------------------------------------------------------------------------------------------------

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Check that only `Hasty` and `Strict` workers give up, and only after all their attempts.

        Raises:
            Violation: I41.
        """
        if isinstance(letter, DeadLetter) or letter.agent.startswith(Worker.kind) or letter.attempts != ATTEMPTS:
            raise Violation("I41", f"{process.name} gives a message up too early: {letter}")
        process.cluster.probes.hit("agent.stopped" if isinstance(letter, Stopped) else "letter.made")

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.oracle.check_epoch(reader)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.switch.on = False
        self.oracle.require_recovered(cluster)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self.oracle.raise_deferred()
