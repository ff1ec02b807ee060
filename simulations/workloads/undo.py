"""Workload `undo`: users submit jobs to desk agents, which forward them, and concurrently undo, redo and copy state.

A desk's fields and timers can all be derived from its `seen` list, which lets `simulations.oracles.recovery.undo` check
that an undo restored them consistently.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, CallFailed, Context, Restoration, handler, keyed, value
from protocol.errors import SnapshotError
from protocol.undo.orders import Copy, Redo, Undo
from simulations.oracles.recovery.undo import ALARM, PASSED, RANG, UndoOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.given_up_jobs import written_off_if_cancelled
from simulations.workloads.undo_payments import Bill, Payer, Payments
from simulations.world.event_queue import SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

_DONE_NS: Final = 120 * SECOND


class Job(msgspec.Struct, frozen=True):
    """A job that is forwarded along `route`, by call or by send, optionally with a commit at each desk."""

    name: str
    route: tuple[str, ...] = ()
    calls: bool = False
    commits: bool = False


class Desk(Agent, kind="desk", undo=4):
    """Records each job in several kinds of state field."""

    seen = value(list[str], default=[])
    places = keyed(str, int)
    last = value(str)
    restores = value(list[str], default=[])
    """Large enough to be stored as deltas, each of which depends on all earlier changes."""

    def __init__(self, name: str, oracle: UndoOracle) -> None:
        super().__init__(name)
        self._oracle = oracle
        self.restores = ["-" * 600]

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        """Change the state between two inputs."""
        self.restores.insert(0, "")

    def on_undone(self) -> None:
        self._oracle.moved(self)

    @handler
    async def on_job(self, ctx: Context, job: Job) -> None:
        """Record the job, and forward it to the next desk."""
        if not ctx.committed:
            self.places[job.name] = len(self.seen)
            self.last = job.name
            self.seen.append(job.name)
            self.restores.append(job.name)
            # Name suffixes: ALARM sets a timer, RANG is that timer's message, and PASSED is a forwarded job.
            if job.name.endswith(ALARM):
                ctx.after(0.5, Job(job.name + RANG))
            if job.commits:
                await ctx.commit()
        following = Job(job.name + PASSED, job.route[1:], job.calls, job.commits)
        if job.route and job.calls:
            # In a call cycle, the request is handled later.
            with suppress(CallFailed), written_off_if_cancelled(ctx):
                await ctx.call(job.route[0], following, timeout=None)
        elif job.route:
            ctx.send(job.route[0], following)


class Undoing(WorkloadWithoutTotal):
    """The workload: each participant has a user, two desks, and a third desk that receives copies."""

    messages: ClassVar[tuple[type, ...]] = (Job, Bill)
    has_external_effects: ClassVar[bool] = True
    kinds: ClassVar[tuple[type[Agent], ...]] = (Desk, Payer)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self._random = stream(options.seed, "undo users")
        # The oracle also encodes agent state for comparison with stored epochs.
        self.forms = self._oracle = UndoOracle(cancels=bool(self._random.chance(1, 4)))
        self._given: dict[str, list[str]] = {}
        self._payments = Payments(options.seed) if options.seed % 4 == 3 else None
        """Every fourth seed uses `Payer` agents instead of desks."""
        self._count = 0
        # A brief run skips the general liveness checks.
        self.brief = not options.history
        self._undid: dict[str, bool] = {}
        self._asking: set[ParticipantProcess] = set()

    def connected(self, cluster: SimulatedCluster) -> None:
        self._oracle.probes = cluster.probes

    def agents(self, participant: str) -> list[Agent]:
        if self._payments is not None:
            return [Payer(participant, self._payments)]
        return [Desk(participant + suffix, self._oracle) for suffix in ("", "-aide", "-copy")]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        assert process.driver is not None, "it is a member"
        self._asking.add(process)
        while process.now < self.options.faults_ns and not process.driver.lifetime.ended.is_set():
            if self._payments is not None:
                await self._payments.converse(process)
                await asyncio.sleep(0.05)
                continue
            self._count += 1
            agent, message, token = self._draw(f"desk/{process.name}", f"m{self._count}")
            cancels = self._oracle.cancels and self._random.chance(1, 2)
            with suppress(SnapshotError):
                await process.driver.input.take(
                    agent, message, token, call=True, when_busy="cancel" if cancels else "wait"
                )
            await asyncio.sleep(log_uniform(self._random, 10, 600) / 1000)
        self._asking.discard(process)

    def _draw(self, agent: str, token: str) -> tuple[str, object, str]:
        random = self._random
        submitted = self._given.setdefault(agent, [])
        # 0-2: undo. 3-5: redo, if there was an undo. 6: copy. Otherwise a new job.
        roll = random.below(12) if submitted else 11
        if roll < 3:
            self._undid[agent] = True
            return agent, Undo(random.pick(["", "", *submitted[-2:]])), token
        if roll < 6 and self._undid.pop(agent, False):
            return agent, Redo(), token
        if roll == 6:
            return f"{agent}-copy", Copy(agent, submitted[-1]), token
        # "-aide" desks get only forwarded jobs, and are picked twice as often.
        others = [f"desk/{name}{suffix}" for name in names_of(self.options) for suffix in ("", "-aide", "-aide")]
        route = tuple(desk for desk in dict.fromkeys(random.pick(others) for _ in range(2)) if desk != agent)
        token += ALARM * bool(random.chance(1, 4))
        calls = bool(random.chance(2, 3))
        commits = self._oracle.cancels or bool(random.chance(1, 3))
        if calls:
            # A cycle of turns that have acted waits for a person. Calls in one direction form none.
            route = tuple(sorted(desk for desk in route if desk > agent))
        submitted.append(token)
        self._oracle.routes[token] = agent, *route
        return agent, Job(token, route, calls, commits), token

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait for all turns and timers to finish, then check the final state. Raises `Violation`."""

        def busy() -> list[str]:
            hosts = [host for process in cluster.processes.values() for host in process.hosts]
            users = [f"the user of {process.name}" for process in cluster.processes.values() if process in self._asking]
            return users + [host.id for host in hosts if host.unhandled() or host.timers]

        if not cluster.world.run(cluster.world.now + _DONE_NS, until=lambda: not busy() and cluster.idle()):
            raise LivenessViolation("I63", f"turns of {busy()} do not end")
        if self._payments is not None:
            self._payments.check_end()
            return
        self._oracle.check_end([host.agent for process in cluster.processes.values() for host in process.hosts])
