"""Adapts users' agents to the simulator's workload interface, and defines the `Cut` that their invariants check.

A `ParticipantProcess` is one process instance of a participant. The `GroundTruth` is the simulator's ground truth: an
independent record of every message sent and delivered.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final

from participant.agents.agent import Agent
from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import MessageRegistry
from participant.rules.cut import Caveats, EpochView
from participant.rules.quantity import Quantity
from participant.rules.rule import Verdict
from participant.state.encoding.serializers import allow_own_pickle
from protocol.envelope import Envelope
from protocol.epochs.manifest import Manifest
from protocol.errors import ConfigError, SnapshotError
from protocol.offline.reader import EpochReader
from protocol.ports import ObjectStore
from simulations.cluster.hanging import check_turns_finish, running_turns
from simulations.options import TOPOLOGIES
from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.ground_truth import GroundTruth
from simulations.oracles.liveness import must_commit_under_load, require_commits
from simulations.user_agents.environment import Outside
from simulations.user_agents.turn_recorder import TurnRecorder
from simulations.user_agents.turns import Handlers, watched_turns
from simulations.user_agents.work import WorkLog
from simulations.workloads.base import Workload
from simulations.world.event_queue import SECOND, StepsExhausted
from simulations.world.patcher import Patcher
from simulations.world.state_forms import AwaitingForms
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant import Question
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options, Run

ANY: Final = "any"
"""Lets each seed pick the topology or the durability."""
_SHOWN: Final = 160
_AGENTS_SHOWN: Final = 12


class Cut(EpochView):
    """A committed epoch of a simulated cluster.

    Attributes:
        losses: Number of members whose agents lost their state and restarted empty.
        put_aside: The reasons for all dead letters, stopped agents and unsettled turns so far, in order.
        seconds: Virtual time since the run began.
    """

    def __init__(
        self,
        store: ObjectStore,
        manifest: Manifest,
        registry: MessageRegistry,
        *,
        truth: GroundTruth,
        losses: int,
        put_aside: Sequence[str],
        seconds: float,
        outside: Outside | None = None,
        has_own_pickles: bool = False,
    ) -> None:
        super().__init__(store, manifest, registry, pickles=allow_own_pickle() if has_own_pickles else None)
        self.losses = losses
        self.put_aside = tuple(put_aside)
        self.seconds = seconds
        self._truth = truth
        self._outside = outside

    def delivered(self, sink: str) -> list[Any]:
        """Return the payloads delivered to a sink so far, in order. `outputs` has those still pending at the cut.

        Raises:
            ConfigError: `simulate` was not given this sink.
        """
        sinks = {} if self._outside is None else self._outside.sinks
        if sink not in sinks:
            raise ConfigError("sinks", f"unknown sink {sink!r}: call simulate with sinks=[{sink!r}]")
        return sinks[sink].values

    def total(
        self, state: Quantity | str | Callable[[str, dict[str, Any]], Any], message: Callable[[Any], Any] | None = None
    ) -> Any:  # noqa: ANN401 - what is summed
        """Like `EpochView.total`. With `message`, it also accounts for messages to and from terminated processes."""
        total = super().total(state, message)
        if message is not None and self.losses:
            for sent, data in self._non_member_messages():
                for decoded in self._decoded([decode_envelope(data)]):
                    total = total + message(decoded) if sent else total - message(decoded)
        return total

    def _non_member_messages(self) -> Iterator[tuple[bool, bytes]]:
        """Yield (sent by a member, encoded envelope) for messages exchanged with processes outside this epoch."""
        sessions = {member.session for member in self.manifest.members}
        for cut in cuts_of(self._truth, self.manifest).values():
            for stream, count in cut.sent.items():
                if stream.target_session not in sessions:
                    yield from ((True, data) for data in stream.sent[:count])
            for stream, count in cut.received.items():
                if stream.source_session not in sessions:
                    yield from ((False, data) for data in stream.sent[:count])


class UserPlan:
    """The arguments of `simulate`, checked once, and the findings of the current run."""

    hosts_kinds: ClassVar[bool] = False
    """Whether the plan has on-demand agents."""

    def __init__(
        self,
        make_agents: Callable[[], Sequence[Agent | Sequence[Agent]]],
        *,
        start: tuple[tuple[str, object], ...],
        invariants: tuple[Callable[[Cut], Any], ...],
        participants: int | None,
        topology: str = "mesh",
        messages: tuple[type, ...],
        after_loss: bool,
        patience_ns: int,
        eventually: tuple[Callable[[Cut], Any], ...] = (),
        sinks: tuple[str, ...] = (),
        answer: Callable[[Question], object] | None = None,
        settle: Callable[[Parked], object] | None = None,
        reset: Callable[[], object] | None = None,
        durability: str = ANY,
    ) -> None:
        """Check the agents.

        Raises:
            ConfigError: The agents do not make a valid cluster.
        """
        self.make_agents = make_agents
        self.invariants = invariants
        self.eventually = eventually
        self.sinks = sinks
        self.answer = answer
        self.settle = settle
        self.reset = reset
        self.after_loss = after_loss
        if durability not in (ANY, "epoch", "turn"):
            raise ConfigError("durability", f"unknown value {durability!r}; choose from any, epoch, turn")
        self.durability = durability
        self.patience_ns = patience_ns
        """Virtual time within which a turn must finish once all faults have ended."""
        self._participants = participants
        if topology not in (ANY, *TOPOLOGIES):
            raise ConfigError("topology", f"unknown value {topology!r}; choose from {', '.join((ANY, *TOPOLOGIES))}")
        self.topology = topology
        self.groups = [[agent.id for agent in group] for group in self._grouped()]
        agents = [agent for group in self._grouped() for agent in group]
        ids = [agent.id for agent in agents]
        if len(set(ids)) != len(ids):
            raise ConfigError("make_agents", f"two agents have the same id: {', '.join(sorted(ids))}")
        self.registry = MessageRegistry.of_agents(agents, [*messages, *(type(message) for _, message in start)])
        self.start: dict[str, list[tuple[int, object]]] = {}
        """Agent -> its `start` messages, each with its index in the `start` argument."""
        self.messages_from_outside = len(start)
        for number, (agent, message) in enumerate(start):
            self.check_start(agent, ids)
            self.start.setdefault(agent, []).append((number, message))
        self.nodes = len(self.groups)
        """Participants of this run. If there are fewer than groups of agents, the last one hosts the rest."""
        self.left_out: frozenset[int] = frozenset()
        """`start` messages that this run leaves out. Only looked up, never iterated."""
        self.handlers = Handlers()
        """Handler statistics, accumulated over all runs."""
        self._watching = ExitStack()
        self.outside: Outside
        """The sinks and simulated users of the current run."""
        self.story: TurnRecorder
        self.work: WorkLog
        self.compares_states = False
        """Whether the next run records each turn's change of state."""
        self.is_rehearsal = False
        """Whether the next run only finds out when the agents work. It checks no rule of the test, and ends early."""
        self.put_aside: list[str] = []
        self.cuts = 0
        self.last_doubt = ""
        """Why an invariant has skipped a cut, in any run."""

    def check_start(self, agent: str, known: Sequence[str]) -> None:
        """Refuse a `start` message that no agent would get."""
        if agent not in known:
            raise ConfigError("start", f"unknown agent {agent!r}; choose from {', '.join(sorted(known))}")

    def _grouped(self) -> list[list[Agent]]:
        made = list(self.make_agents())
        if any(isinstance(item, type) for item in made):
            raise ConfigError("make_agents", "it must return instances. Give classes and workflows as hosts=[...]")
        groups = [[item] if isinstance(item, Agent) else list(item) for item in made]
        if self._participants is not None:
            if self._participants < 1:
                raise ConfigError("participants", "a cluster needs at least one participant")
            spread: list[list[Agent]] = [[] for _ in range(self._participants)]
            for index, group in enumerate(groups):
                spread[index % self._participants] += group
            groups = spread
        if not any(groups) and not self.hosts_kinds:
            raise ConfigError("make_agents", "a cluster needs at least one agent, or a kind in hosts=")
        while len(groups) < 2:
            groups.append([])  # faults of channels need two ends, so there is a participant without agents
        return groups

    def agents(self, index: int) -> list[Agent]:
        """Create fresh agents for a participant.

        Raises:
            ConfigError: They differ from the agents of earlier calls.
        """
        # If there are fewer participants than groups, the last one hosts the rest.
        hosted = slice(index, index + 1 if index + 1 < self.nodes else None)
        agents = [agent for group in self._grouped()[hosted] for agent in group]
        expected = [agent for group in self.groups[hosted] for agent in group]
        if [agent.id for agent in agents] != expected:
            raise ConfigError("make_agents", f"must always return the same agents: expected {expected}, got {agents}")
        return agents

    def start_of(self, agent: str) -> list[tuple[int, object]]:
        """The messages that an agent finds in its mailbox when it begins, each with its number."""
        return [numbered for numbered in self.start.get(agent, ()) if numbered[0] not in self.left_out]

    def workload(self, options: Options, targets: dict[str, tuple[str, ...]]) -> UserWorkload:
        """The workload of one run."""
        return UserWorkload(self, options, targets)

    def begin_run(self, run: Run) -> None:
        """Forget the findings of the last run, and watch the turns until `end_run`."""
        self.nodes = min(run.options.nodes, len(self.groups))
        self.left_out = frozenset(run.user.left_out if run.user is not None else ())
        self.put_aside = []
        self.cuts = 0
        self.outside = Outside(
            run.options.seed,
            sinks=self.sinks,
            answer=self.answer,
            settle=self.settle,
            unsettled=self.put_aside.append,
        )
        if self.reset is not None:
            self.reset()
        self._watching.enter_context(watched_turns(self.handlers, self.start_of))
        self.story = TurnRecorder(compares_states=self.compares_states)
        self.work = WorkLog()
        patcher = Patcher()
        self._watching.callback(patcher.undo)
        self.work.watch(patcher)
        self.story.watch(patcher)

    def end_run(self) -> None:
        """Remove the patches that `begin_run` installed."""
        self._watching.close()

    def require_complete(self) -> None:
        """Raise `ConfigError` if the last run needed something that the test did not provide."""


class UserWorkload(Workload):
    """Users' agents in one run."""

    becomes_idle: ClassVar[bool] = False
    has_external_effects: ClassVar[bool] = True
    allows_cloudpickle: ClassVar[bool] = True
    cut: ClassVar[type[Cut]] = Cut

    def __init__(self, plan: UserPlan, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self._plan = plan
        self.messages = plan.registry.types()  # type: ignore[misc]  # of this run
        self.forms = AwaitingForms()
        self._awaited: Violation | None = None
        """Why the test's `eventually` does not hold so far; None: it is not awaited."""

    def agents(self, participant: str) -> list[Agent]:
        """Create fresh agents for a new process of this participant."""
        return self._plan.agents(int(participant.removeprefix("p")) - 1)

    def initial_amount(self, agent: str) -> int:
        """Return 0: the built-in conservation check does not apply to users' agents."""
        return 0

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        """All processes write to the same sinks."""
        return [*self._plan.outside.sinks.values()]

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Users' tasks run in asyncio's own order."""
        process.loop.in_order = True
        self._plan.story.cluster = process.cluster

    def healed(self, cluster: SimulatedCluster) -> None:
        """End a rehearsal, since no fault could be aimed at later work."""
        if self._plan.is_rehearsal:
            raise StepsExhausted("the rehearsal is over")

    def raise_fence(self, incarnation: int) -> None:
        for sink in self._plan.outside.sinks.values():
            sink.fence.raise_fence(incarnation)

    def begin(self, process: ParticipantProcess) -> None:
        """Start polling a new member for questions, and let cuts decode types that are sent but never handled."""
        assert process.driver is not None, "it is a member"
        process.driver.program.registry.sent = self._plan.registry.sent
        if not process.users_started:
            process.users_started = True
            self._plan.outside.watch(process)
            process.run(self._listen(process), name="listener")

    async def _listen(self, process: ParticipantProcess) -> None:
        """Record dead letters, including those that no turn caused, such as a message without a channel."""
        with suppress(SnapshotError):
            async for event in process.participant.events():
                if isinstance(event, DeadLettered):
                    self._plan.put_aside.append(event.reason)
                    process.note("DeadLetter", event.reason)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        """Pass a parked turn to the simulated operator. A crash can legitimately leave a user's step in doubt."""
        process.note("Parked", turn.reason)
        self._plan.outside.parked(process, turn)

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Record a stopped agent. Users' handlers may raise; their invariant checks the consequences."""
        if isinstance(letter, Stopped):
            self._plan.put_aside.append(letter.reason)
            process.note("Stopped", letter.reason)

    def losses(self, cluster: SimulatedCluster, reader: EpochReader) -> int | None:
        """Count members that lost their state. Return None to skip an epoch that lacks some agents."""
        if self.options.recovery:
            return 0 if {*reader.agents()}.issuperset(agent for group in self._plan.groups for agent in group) else None
        members = reader.manifest.members
        if len(members) != len(cluster.participants):
            return None
        return sum(1 for member in members if cluster.truth.processes[member.session].number > 1)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the invariants, and the `eventually` conditions if the run is waiting for them.

        Raises:
            Violation: An invariant does not hold.
        """
        plan = self._plan
        plan.story.checked_epoch = reader.manifest.epoch
        if plan.is_rehearsal or (not plan.invariants and self._awaited is None):
            return
        if self.options.deploys:
            # The oracles' reader lacks the agents that are between two hosts.
            reader = EpochReader.open(cluster.store.as_written, reader.manifest.epoch)
        losses = self.losses(cluster, reader)
        if losses is None:
            return
        cut = self.cut(
            cluster.store.as_written,
            reader.manifest,
            plan.registry,
            truth=cluster.truth,
            losses=losses,
            put_aside=plan.put_aside,
            seconds=cluster.world.now / SECOND,
            outside=plan.outside,
            has_own_pickles=self.allows_cloudpickle,
        )
        checkable = plan.after_loss or not losses
        if checkable and plan.invariants:
            undecided: list[str] = []
            broken = first_broken(plan.invariants, cut, unnamed="the invariant", undecided=undecided)
            if undecided:
                plan.last_doubt = undecided[0]
            else:
                plan.cuts += 1
            if broken:
                plan.story.broken_epoch = reader.manifest.epoch
                raise broken
        if self._awaited is not None:
            conditions = plan.eventually if checkable else ()
            self._awaited = first_broken(conditions, cut, unnamed="eventually")

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Check liveness: no handler hangs, and the test's `eventually` conditions become true.

        Raises:
            LivenessViolation: Either check fails.
        """
        plan = self._plan
        world = cluster.world
        self._require_turns_end(cluster)
        if self.begins_with is not None and plan.invariants and must_commit_under_load(cluster):
            # The recorded epoch's open turns are what is being tested, and the last to finish are in no cut yet.
            require_commits(cluster, 1)
        if plan.eventually:
            self._awaited = Violation("eventually", "no epoch with all agents has committed")
            if not world.run(world.now + plan.patience_ns, until=lambda: self._awaited is None):
                raise LivenessViolation(
                    self._awaited.invariant,
                    f"still false {plan.patience_ns / SECOND:.0f} s after the last fault: {self._awaited.text}"
                    + "".join(f"\n  {line}" for line in self._likely_blockers(cluster)),
                )
        if plan.sinks:
            # Let outputs drain. Agents may never go idle, so this is best effort, with half of the remaining events.
            enough = (world.steps + self.options.steps_max) // 2
            world.run(world.now + plan.patience_ns, until=lambda: world.steps >= enough or _is_quiescent(cluster))

    def _require_turns_end(self, cluster: SimulatedCluster) -> None:
        running = [
            turn
            for process in cluster.processes.values()
            if process.driver is not None
            for turn in running_turns(process, process.loop, process.driver.scheduler)
        ]
        try:
            check_turns_finish(cluster, running, self._plan.patience_ns)
        except LivenessViolation as stuck:
            text = "\n  ".join([stuck.text, *self._likely_blockers(cluster)])
            raise LivenessViolation(stuck.invariant, text) from None

    def _likely_blockers(self, cluster: SimulatedCluster) -> list[str]:
        """List the likely reasons why agents make no progress."""
        lines = [*self._plan.handlers.only_failed().values()]
        lines += [f"put aside: {reason}" for reason in dict.fromkeys(self._plan.put_aside)]
        for process in cluster.processes.values():
            for asked in process.participant.questions():
                lines.append(f"{asked.agent} asks {asked.question!r}; pass answer=... to simulate to answer it")
        return lines[:_AGENTS_SHOWN]

    def share(self, participant: str) -> int:
        """Return 0: the simulator does not know which quantity users' agents conserve."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Return 0; see `share`."""
        return 0

    def held_bytes(self, state: bytes) -> int:
        """Return 0; see `share`."""
        return 0

    def carried(self, envelope: Envelope) -> int:
        """Return 0; see `share`."""
        return 0


def first_broken(
    conditions: Sequence[Callable[[Any], Any]], cut: EpochView, *, unnamed: str, undecided: list[str] | None = None
) -> Violation | None:
    """Return the first violation of the conditions on a cut. False or an exception is a violation; None is not.

    A condition whose total has doubts is added to `undecided`. Without that list, it is a violation too.
    """
    for condition in conditions:
        name = getattr(condition, "__name__", repr(condition))
        name = unnamed if name == "<lambda>" else name
        where = f"epoch {cut.number}" + (f" at {cut.seconds:.3f} s" if isinstance(cut, Cut) else "")
        caveats = Caveats()
        is_unknown = False
        try:
            answer = condition(caveats.watch(cut))
        except Exception as error:  # noqa: BLE001 - the user's code
            problem = f"{where}: {str(error) or type(error).__name__}"
        else:
            if isinstance(answer, Verdict):
                is_unknown = answer.state == "unknown"
                problem = "" if answer else f"{where}: {answer.says or 'the rule is broken'}"
            else:
                problem = "" if answer is None or answer else f"{answer!r} of {where}"
        if caveats.doubts:
            is_unknown = True
            problem = f"{where}: its total is uncertain: {caveats.doubts[0]}"
        if is_unknown and undecided is not None:
            undecided.append(problem)
        elif problem:
            return Violation(name, caveats.with_open_calls(problem) + _format_cut(cut))
    return None


def _is_quiescent(cluster: SimulatedCluster) -> bool:
    """Whether only timers are left: no message waits for a turn or for its retry, and no output for its sink."""
    hosts = (host for process in cluster.processes.values() for host in process.hosts)
    return cluster.idle() and not any(host.outputs or host.next_retry() is not None for host in hosts)


def _format_cut(cut: EpochView) -> str:
    """Format the agents' states and the messages of a cut, truncated, for a failure message."""
    lines = [f"\n  {agent}: {str(cut.state(agent))[:_SHOWN]}" for agent in cut.agents()[:_AGENTS_SHOWN]]
    return "".join(lines) + f"\n  messages: {str(cut.messages())[:_SHOWN]}"
