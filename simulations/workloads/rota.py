"""Workload `rota`: extends `customers` with sleeping `Watch` agents whose declared schedules change between releases.

Each process runs a random release. An agent must adopt the schedules of its current host's release (I61).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

from participant import Agent, Context, every, handler
from simulations.workloads.customers import Customers, Once, Teller
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

WATCHMEN: Final = tuple(f"watch/{number}" for number in range(8))
_DAY_NS: Final = 86_400 * SECOND
_CAUGHT_UP_NS: Final = 10 * SECOND


class Watch(Teller, kind="watch"):
    """The release without schedules. Those of the subclasses never fire within a run, so that the run can go idle."""

    days: ClassVar[list[tuple[str, int]]] = []
    """The expected schedules, as (key, period in days)."""

    @handler
    def on_once(self, ctx: Context, once: Once) -> None:  # type: ignore[override]
        """Check that the agent has its own release's schedules before it handles a message."""
        del once
        host = next(hosted for hosted in self.process.hosts if hosted.id == self.id)
        self._workload.oracle.expect(_days(host) == self.days, f"{self.id} works with schedules {_days(host)}", "I61")
        ctx.emit("receipts", ctx.message_id.hex())


class _Daily(Watch, kind="watch"):
    days: ClassVar[list[tuple[str, int]]] = [("round", 1)]
    round = every("1d", Once("round"))


class _Weekly(Watch, kind="watch"):
    days: ClassVar[list[tuple[str, int]]] = [("gate", 2), ("round", 7)]
    round = every("7d", Once("round"))
    gate = every("2d", Once("gate"))


def _days(host: AgentHost) -> list[tuple[str, int]]:
    timers = (entry[2].timer for entry in host.timers)
    return sorted((timer.key, int(timer.schedule[0]) // _DAY_NS) for timer in timers if timer and timer.schedule)


class Rota(Customers):
    """The `customers` workload, plus `Watch` agents in three releases."""

    hosted: ClassVar[tuple[type[Agent], ...]] = (*Customers.hosted, Watch)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.idle_after = log_uniform(self._random, 100 * MS, SECOND) / SECOND

    def _release(self, process: ParticipantProcess) -> type[Watch]:
        process = process.host or process
        return stream(self.options.seed, f"rota:{process.name}:{process.number}").pick((Watch, _Daily, _Weekly))

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        return *Customers.hosted, self._release(process)

    def take(self, agent: str) -> Agent:
        return Watch(agent.partition("/")[2], self) if agent in WATCHMEN else super().take(agent)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        return self._release(process)(agent.partition("/")[2], self) if agent in WATCHMEN else self.take(agent)

    def _post(self, process: ParticipantProcess) -> None:
        super()._post(process)
        if process.member and process.now < self.options.faults_ns:
            process.run(self._give(process, self._random.pick(WATCHMEN)), name="input")

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Check that every `Watch` agent eventually has its host's schedules, even if no message has woken it."""
        super().check_liveness(cluster)
        world = cluster.world
        world.run(world.now + _CAUGHT_UP_NS, until=lambda: not self._behind(cluster))
        if behind := self._behind(cluster):
            raise LivenessViolation("I61", f"these agents still have another release's schedules: {behind}")

    def _behind(self, cluster: SimulatedCluster) -> list[str]:
        return [
            host.id
            for process in cluster.processes.values()
            for host in process.truth.sleep.hosts()
            if host.id in WATCHMEN and _days(host) != self._release(process).days
        ]
