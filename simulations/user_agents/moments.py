"""Runs users' agents from a recorded epoch (a `Moment`), for ``simulate(begin=...)``.

Each run starts from an in-memory fork of the epoch. Steps return recorded results or use the test's ``stand_ins``
instead of calling their real functions. A run may also leap, that is, advance virtual time to a distant timer.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, ClassVar

from participant.agents.context import Context
from participant.agents.hosting.host import AgentHost
from participant.agents.scheduling.schedules import duration_ns
from participant.testing.moment import create_agent
from participant.testing.stand_ins import StandIns
from participant.workflows.arguments import at_least_zero
from participant.workflows.context import WorkflowContext
from protocol.errors import ConfigError
from protocol.keys import ClusterKeys
from simulations.faults.operators.forking import FORK_NAME, FORK_SECRET, Forked
from simulations.oracles.cuts.membership import StartedWith
from simulations.user_agents.on_demand import HostingPlan, HostingWorkload
from simulations.user_agents.time_skips import ANSWER, RECEIVE, SLEEP, TimeSkips, awaited_in, of_kind
from simulations.world.patcher import Patcher
from simulations.world.prng import stream
from simulations.world.storage.object_store import seeded_identity
from simulations.world.storage.store_view import OpenMemory
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant import Agent, Restoration
    from participant.machine.events import Delivery
    from participant.testing.moment import Moment
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options, Run
    from simulations.user_agents.workload import UserWorkload
    from simulations.world.prng import Prng


class MomentPlan(HostingPlan):
    """The arguments of `simulate` with ``begin``."""

    def __init__(
        self,
        agents: Any,  # noqa: ANN401 - what `Moment.placed` takes, or a function that gives it
        *,
        moment: Moment,
        stand_ins: Mapping[Any, object],
        hosts: Any,  # noqa: ANN401 - as for `Participant`
        leaps: int = 0,
        **others: Any,  # noqa: ANN401 - those of `HostingPlan`
    ) -> None:
        is_factory = (callable(agents) and not isinstance(agents, type)) or agents is tuple

        def make_agents() -> list[list[Agent]]:
            groups = moment.placed(agents() if is_factory else agents)[0]
            return (
                groups if is_factory else [[create_agent(type(agent), agent.id) for agent in group] for group in groups]
            )

        groups, hosted = moment.placed(agents() if is_factory else agents, hosts)
        moment.require_compatible(groups, hosted)
        self.classes = [*hosted, *(type(agent) for group in groups for agent in group)]
        super().__init__(make_agents, hosts=hosted, **others)
        if self.after_loss:
            raise ConfigError("after_loss", "cannot be combined with begin=, whose agents always recover; remove it")
        self.sinks = tuple(sorted({*self.sinks, *moment.sinks}))
        self.unknown_sinks: set[str] = set()
        self._stand_ins = stand_ins
        self.leaps_max = leaps
        self.awaited = set(awaited_in(moment.reader()))
        """Labels of the timers, answers and timeouts that agents waited for in any run."""
        self.asks = any(label.startswith(ANSWER) for label in self.awaited)
        """Whether the recorded epoch has an open question."""
        self.occurred: set[str] = set()
        """Labels of the timers, answers and timeouts that occurred in any run."""
        self.begin_at(moment)

    def begin_at(self, moment: Moment) -> None:
        """Start all subsequent runs from this moment."""
        self.moment, target = moment, OpenMemory(FORK_NAME)
        identity = moment.identity or seeded_identity(0, FORK_NAME)
        fork = moment.fork(target, FORK_NAME, ClusterKeys.from_secret(FORK_SECRET), identity)
        objects = {key: target.find(key) or b"" for key in target.keys()}  # noqa: SIM118 - no dict
        started = StartedWith(topology=0, incarnation=fork.incarnation, sessions={}, agents={}, channels=())
        self.forked = Forked(fork, objects, started, {}, None, identity)

    def begin_run(self, run: Run) -> None:
        self.stand_ins = StandIns(self._stand_ins, self.moment)
        super().begin_run(run)
        self.leaps = TimeSkips(run.options.seed, self.leaps_max)
        self.outside.may_decide = self.leaps.may_decide
        self.unanswered: list[str] = []
        """Questions that this run waited for and that were never answered."""

        # A restore delivers in-flight messages one channel at a time. The original cluster could have interleaved
        # the channels in any order, so each seed picks an interleaving.
        def in_drawn_order(come_back: Callable[..., None]) -> Callable[..., None]:
            def drawn(
                host: AgentHost, cluster: str, restoration: Restoration, in_flight: Iterable[Delivery], **keywords: int
            ) -> None:
                if restoration.epoch == self.moment.epoch:
                    in_flight = _interleaved(in_flight, stream(run.options.seed, f"in flight to {host.id}"))
                come_back(host, cluster, restoration, in_flight, **keywords)

            return drawn

        def noted(emit: Callable[..., object]) -> Callable[..., object]:
            def emits(context: Context, sink: Any, *arguments: object, **keywords: object) -> object:  # noqa: ANN401 - the method's own
                if (name := str(getattr(sink, "name", sink))) not in self.sinks:
                    self.unknown_sinks.add(name)
                return emit(context, sink, *arguments, **keywords)

            return emits

        def timed(sleep: Callable[..., object]) -> Callable[..., object]:
            def sleeps(context: Context, duration: float | str) -> object:
                end = self.story.cluster.world.now + duration_ns("sleep", duration)
                self.leaps.sleeps[of_kind(SLEEP, context.self_id)].append(end)
                return sleep(context, duration)

            return sleeps

        def with_deadline(receive: Callable[..., object]) -> Callable[..., object]:
            def receives(
                context: Context, message_type: object, *, where: object = None, timeout: float | str | None = None
            ) -> object:
                if timeout is not None:
                    end = self.story.cluster.world.now + duration_ns("receive", at_least_zero(timeout))
                    self.leaps.sleeps[of_kind(RECEIVE, context.self_id)].append(end)
                return receive(context, message_type, where=where, timeout=timeout)

            return receives

        patcher = Patcher()
        self._watching.callback(patcher.undo)
        patcher.method(AgentHost, "finish_restore", in_drawn_order)
        patcher.method(Context, "emit", noted)
        patcher.method(Context, "sleep", timed)
        patcher.method(WorkflowContext, "receive", with_deadline)

    def require_complete(self) -> None:
        if names := sorted(self.unknown_sinks.difference(self.sinks)):
            raise ConfigError("sinks", f"agents emit to undeclared sinks: pass sinks={[*self.sinks, *names]}")
        self.stand_ins.raise_if_incomplete()
        story = self.story
        sleeps = self.leaps.sleeps
        self.awaited |= {*story.set, *self.leaps.awaited, *sleeps}
        self.occurred |= {label for label in self.leaps.made if label.startswith((SLEEP, RECEIVE))}
        self.occurred |= story.occurred | {
            label for label, ends in sleeps.items() if min(ends) <= story.cluster.world.now
        }

    def workload(self, options: Options, targets: dict[str, tuple[str, ...]]) -> UserWorkload:
        workload = MomentWorkload(self, options, targets)
        workload.begins_with = self.forked
        workload.settings |= {"hooks": [self.stand_ins], "settled_ledgers": self.moment.ledgers}
        return workload


class MomentWorkload(HostingWorkload):
    """One simulated continuation of a recorded epoch."""

    _plan: MomentPlan  # type: ignore[mutable-override]  # only that plan makes this
    allows_cloudpickle: ClassVar[bool] = False
    """Another process has written its pickles."""

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self._plan.leaps.cut = reader.manifest.epoch, cluster.world.now
        super().check_epoch(cluster, reader)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._plan.leaps.perform(cluster)
        try:
            super().check_liveness(cluster)
        except LivenessViolation:
            self._note_unanswered(cluster)
            raise
        if self._plan.asks:  # a turn that sleeps while it waits does not count as hanging
            self._note_unanswered(cluster)

    def _note_unanswered(self, cluster: SimulatedCluster) -> None:
        asked = (question for process in cluster.processes.values() for question in process.participant.questions())
        self._plan.unanswered = [
            f"{question.agent} asks {question.question!r:.200}" for question in asked if question.expires_in is None
        ]


def _interleaved(messages: Iterable[Delivery], random: Prng) -> list[Delivery]:
    """Interleave the messages randomly, preserving each sender's order."""
    queues: dict[str, deque[Delivery]] = {}
    for message in messages:
        queues.setdefault(message[0].source, deque()).append(message)
    waiting = list(queues.values())
    interleaved = []
    while waiting:
        index = random.below(len(waiting))
        interleaved.append(waiting[index].popleft())
        if not waiting[index]:
            del waiting[index]
    return interleaved
