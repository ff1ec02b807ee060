"""Support for ``simulate(hosts=...)``: on-demand agents, which are created by their first message.

These runs always enable crash recovery, because shards of on-demand agents outlive their hosts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final

from participant import Agent, Context, value
from participant.agents.messaging.message_types import is_message_type
from participant.agents.messaging.messages import MessageRegistry
from participant.runtime.shared.program import hosted_classes
from participant.setting_readers import idle_seconds
from participant.sources import idle_readers, listed_sources
from participant.workflows.definition import Workflow
from protocol.errors import ConfigError
from protocol.ids import agent_id
from simulations.user_agents.workload import Cut, UserPlan, UserWorkload
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options

STARTER: Final = "simulation/start"


class Starter(Agent, kind="simulation"):
    """Sends all `start` messages in one turn, so each cut has all of them once, or none."""

    sent = value(bool, default=False)

    def __init__(self, messages: list[tuple[str, object]]) -> None:
        super().__init__("start")
        self._messages = messages

    async def on_start(self, ctx: Context) -> None:
        """Send the start messages."""
        for agent, message in self._messages:
            ctx.send(agent, message)
        self.sent = True


class HostingCut(Cut):
    """A cut that hides the simulator's own `Starter` agent."""

    def agents(self) -> tuple[str, ...]:
        """Return the sorted ids of all agents created so far, including sleeping ones."""
        return tuple(agent for agent in super().agents() if agent != STARTER)


class HostingPlan(UserPlan):
    """The arguments of `simulate` with ``hosts``."""

    hosts_kinds: ClassVar[bool] = True

    def __init__(
        self,
        make_agents: Callable[[], Sequence[Agent | Sequence[Agent]]],
        *,
        hosts: object,
        idle_after: float | str | None,
        start: Sequence[tuple[str, object]] = (),
        sources: object = (),
        **others: Any,  # noqa: ANN401 - those of `UserPlan`
    ) -> None:
        self.hosted = hosted_classes(hosts)
        self.sources = listed_sources(sources)
        for source in self.sources:
            if not source.is_in_memory:
                raise ConfigError("sources", f"{source.name} needs a real broker: give a MemorySource with its route")
        self.makers = {cls.kind: make for cls, make in self.hosted.items()}
        self.draws_idle = idle_after == "any"
        self.idle_after = None if self.draws_idle else idle_seconds("idle_after", idle_after)
        start = tuple((agent, self._as_message(agent, given)) for agent, given in start)
        super().__init__(make_agents, start=start, **others)
        if self.topology != "mesh":
            raise ConfigError("topology", "hosts= requires a full mesh, since an agent may run anywhere; remove it")
        classes = [*self.hosted, *(source.reader_class for source in self.sources)]
        self.registry = MessageRegistry.of_agents(classes, self.registry.types())

    def _as_message(self, agent: str, given: object) -> object:
        """Convert a workflow's argument, or a tuple of them, to the message that starts it."""
        for cls in self.hosted:
            if issubclass(cls, Workflow) and agent.startswith(f"{cls.kind}/") and not is_message_type(type(given)):
                return cls.definition.input_message(given if isinstance(given, tuple) else (given,))
        return given

    def check_start(self, agent: str, known: Sequence[str]) -> None:
        if agent.partition("/")[0] in self.makers:
            agent_id(agent)
        else:
            super().check_start(agent, [*known, *(f"{kind}/*" for kind in self.makers)])

    def agents(self, index: int) -> list[Agent]:
        start = sorted(
            (number, agent, message) for agent, numbered in self.start.items() for number, message in numbered
        )
        messages = [(agent, message) for number, agent, message in start if number not in self.left_out]
        return super().agents(index) + ([] if index else [Starter(messages)])

    def start_of(self, agent: str) -> list[tuple[int, object]]:
        """Return no messages: an on-demand agent has no mailbox yet, so `Starter` sends them instead."""
        return []

    def workload(self, options: Options, targets: dict[str, tuple[str, ...]]) -> UserWorkload:
        return HostingWorkload(self, options, targets)


class HostingWorkload(UserWorkload):
    """Users' declared and on-demand agents in one run."""

    cut: ClassVar[type[Cut]] = HostingCut

    def __init__(self, plan: HostingPlan, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(plan, options, targets)
        self._makers = plan.makers | {cls.kind: make for cls, make in idle_readers(plan.sources).items()}
        self.settings["sources"] = plan.sources
        self.hosted = tuple(plan.hosted)  # type: ignore[misc]  # of this run
        random_idle = log_uniform(stream(options.seed, "idle after"), 100 * MS, 2 * SECOND) / SECOND
        self.idle_after = random_idle if plan.draws_idle else plan.idle_after

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return self._makers[kind](name)

    def losses(self, cluster: SimulatedCluster, reader: EpochReader) -> int | None:
        """Count members that lost their state. Return None to skip a cut taken before `Starter` has run."""
        started = STARTER in reader.agents() and reader.state(STARTER).fields["sent"]
        return super().losses(cluster, reader) if started else None
