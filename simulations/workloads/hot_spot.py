"""Workload `hot-spot`: all work goes to one slow agent, to exercise backpressure.

External clients submit jobs to a gate agent on each participant, or sometimes directly to the hot agent. Gates number
their jobs and forward them. The hot agent runs on the participant with the most incoming channels, and handles one job
at a time. Its mailbox therefore grows, as do the channel states while it is unreachable. No job may be lost, and each
gate's jobs must arrive in order. A gate is identified by the number of its process instance.

A participant refuses external input while it has too much in flight, which bounds a gate's memory whatever the clients
do. The hot agent's mailbox has no limit for messages from other participants.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from participant import Agent, Context, handler, keyed, value
from protocol.errors import Overloaded
from simulations.oracles.delivery.arrival import arrived, check_arrival
from simulations.oracles.delivery.memory import check_memory, held_up_bytes
from simulations.workloads.awaited import AwaitedWorkload
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

JOBS_MAX: Final = 240
"""Approximate number of jobs per run: few enough for the hot agent to finish within the liveness limits."""
GREEDY: Final = 40
"""Number of jobs that a greedy client gives at once."""
GROWTH: Final = 2
"""Maximum factor by which a job grows when a gate adds its number, name and header."""


class Job(msgspec.Struct, frozen=True):
    """A job from outside."""

    load: bytes


class Piece(msgspec.Struct, frozen=True):
    """A job with a number, on its way to the hot agent."""

    gate: int
    number: int
    load: bytes


class Gate(Agent, kind="gate"):
    """An agent that numbers jobs and passes them on."""

    passed = value(int, default=0)

    def __init__(self, name: str, *, instance: int, hot: str) -> None:
        super().__init__(name)
        self._instance = instance
        self._hot = hot

    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        """Give the job the next number, and pass it on."""
        ctx.send(self._hot, Piece(self._instance, self.passed, job.load))
        self.passed += 1


class Hot(Agent, kind="hot"):
    """The hot agent. It takes long for each job, and checks their order."""

    next = keyed(int, int)
    """Instance number of a gate -> number of its next job."""
    taken = value(int, default=0)
    direct = value(int, default=0)
    """Number of jobs that came directly from clients."""
    gaps = keyed(str, int)
    late = value(int, default=0)
    twice = value(int, default=0)

    def __init__(self, name: str, *, work_ns: int) -> None:
        super().__init__(name)
        self._work = work_ns / SECOND

    @handler
    async def on_piece(self, ctx: Context, piece: Piece) -> None:
        """Process a forwarded job, and count ordering errors."""
        await asyncio.sleep(self._work)
        wrong = arrived(self.next, self.gaps, piece.gate, piece.number)
        self.late += wrong == "late"
        self.twice += wrong == "twice"
        self.taken += 1

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        """Process a job that came directly from a client."""
        await asyncio.sleep(self._work)
        self.direct += 1


class HotSpot(AwaitedWorkload):
    """The workload: a gate on each participant, and one hot agent."""

    messages: ClassVar[tuple[type, ...]] = (Job, Piece)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        random = stream(options.seed, "hot-spot")
        self._clients = stream(options.seed, "clients")
        sources = {name: sum(name in others for others in targets.values()) for name in targets}
        self.home = max(sources, key=lambda name: sources[name])
        """The participant that hosts the hot agent."""
        self._work_ns = log_uniform(random, 2 * MS, 60 * MS)
        self._load_bytes = random.pick((10, 100, 1000))
        self.in_flight_bytes_max = log_uniform(random, 1_000, 40_000)
        self._starts = 0
        self._held_up: dict[str, int] = {}
        self._left = JOBS_MAX
        self.accepted = 0
        self.refused = 0

    def agents(self, participant: str) -> list[Agent]:
        """A gate, and on one participant the hot agent."""
        self._starts += 1
        agents: list[Agent] = [Gate(participant, instance=self._starts, hot=f"hot/{self.home}")]
        if participant == self.home:
            agents.append(Hot(self.home, work_ns=self._work_ns))
        return agents

    def begin(self, process: ParticipantProcess) -> None:
        """Let clients use the new member, if it can reach the hot agent."""
        if process.name == self.home or self.home in self.targets[process.name]:
            process.later(self._clients.below(self.options.tick_ns), self._give, process)

    def _give(self, process: ParticipantProcess) -> None:
        """Give some jobs, or many if the client is greedy."""
        random = self._clients
        if not self.switch.on or self._left <= 0:
            return
        held_up = self._held_up.get(process.name, 0)
        check_memory(
            process, self.in_flight_bytes_max, growth=GROWTH, bounded=process.name != self.home, held_up=held_up
        )
        for _ in range(GREEDY if random.chance(1, 6) else 1 + random.below(self.options.burst)):
            direct = random.chance(1, 6)
            target = f"hot/{self.home}" if direct else f"gate/{process.name}"
            refusal = process.ingest(target, Job(bytes(self._load_bytes)))
            if refusal is None:
                self.accepted += 1
                self._left -= 1
                self._held_up[process.name] = held_up_bytes(process)
            else:
                self.refused += 1
                if isinstance(refusal, Overloaded):
                    process.cluster.probes.hit("input.overloaded")
        process.later(self.options.tick_ns // 2 + random.below(self.options.tick_ns), self._give, process)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the order of jobs, which the hot agent has recorded.

        Raises:
            Violation: I6.
        """
        for agent in reader.agents():
            if agent.startswith("hot/"):
                check_arrival(f"epoch {reader.manifest.epoch}, {agent}", reader.state(agent).fields)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        """Check that all jobs are done, and that no memory is still held for them.

        Raises:
            Violation: I6, I33.
        """
        for process in cluster.processes.values():
            check_memory(process, 0, growth=GROWTH)

    def share(self, participant: str) -> int:
        """Return 0: a forwarded job counts negatively for its gate, so the total starts and stays at zero."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Return the jobs received minus the jobs forwarded."""
        return int(fields.get("taken", 0)) - int(fields.get("passed", 0))

    def carried(self, envelope: Envelope) -> int:
        """A job counts one."""
        return int(envelope.type == "Piece")
