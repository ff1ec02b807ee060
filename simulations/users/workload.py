"""Users' agents as a workload of the simulator, and the `Cut` that their invariants check."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

from blake3 import blake3

from participant.agents.agent import Agent
from participant.agents.context import encode_envelope
from participant.agents.failures.policies import Stopped
from participant.agents.host import decode_envelope
from participant.agents.messages import MessageRegistry
from participant.testing import EpochView
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.manifest import Manifest
from protocol.errors import ConfigError
from protocol.ids import MESSAGE_ID_BYTES, MessageId
from protocol.ports import ObjectStore
from simulations.cluster.hanging import demand_turns_end
from simulations.nodes.awaiting import AwaitingScheduler
from simulations.options import TOPOLOGIES
from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.ghost import GhostLog
from simulations.workloads.base import Workload
from simulations.world.state_forms import AwaitingForms
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.failures.policies import DeadLettered
    from participant.machine.events import DeadLetter
    from participant.runtime.turns.scheduler import TurnScheduler
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.options import Options, Run

ANY: Final = "any"
"""Each seed draws a topology."""
_SHOWN: Final = 160
_AGENTS_SHOWN: Final = 12


class Cut(EpochView):
    """A committed epoch of a simulated cluster.

    Attributes:
        losses: Members that are not in their first life.
        put_aside: Reasons of all dead letters and stopped agents so far, in order.
        seconds: Virtual time since the run began.
    """

    def __init__(
        self,
        store: ObjectStore,
        manifest: Manifest,
        registry: MessageRegistry,
        *,
        ghost: GhostLog,
        losses: int,
        put_aside: Sequence[str],
        seconds: float,
    ) -> None:
        super().__init__(store, manifest, registry)
        self.losses = losses
        self.put_aside = tuple(put_aside)
        self.seconds = seconds
        self._ghost = ghost

    def total(self, state: Callable[[str, dict[str, Any]], Any], message: Callable[[Any], Any] | None = None) -> Any:  # noqa: ANN401 - what is summed
        """As `EpochView.total`, but also accounts for messages to and from lives that have ended."""
        found = super().total(state, message)
        if message is not None and self.losses:
            for sent, data in self._strangers():
                for decoded in self._decoded([decode_envelope(data)]):
                    found = found + message(decoded) if sent else found - message(decoded)
        return found

    def _strangers(self) -> Iterator[tuple[bool, bytes]]:
        """Messages to or from lives that are no members: whether a member has sent it, and the encoded envelope."""
        sessions = {member.session for member in self.manifest.members}
        for cut in cuts_of(self._ghost, self.manifest).values():
            for stream, count in cut.sent.items():
                if stream.target_session not in sessions:
                    yield from ((True, data) for data in stream.sent[:count])
            for stream, count in cut.received.items():
                if stream.source_session not in sessions:
                    yield from ((False, data) for data in stream.sent[:count])


class UserPlan:
    """The arguments of `simulate`, checked once, and the findings of the current run."""

    hosts_kinds: ClassVar[bool] = False
    """There are agents on demand."""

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
    ) -> None:
        """Check the agents.

        Raises:
            ConfigError: The agents do not make a valid cluster.
        """
        self.make_agents = make_agents
        self.invariants = invariants
        self.after_loss = after_loss
        self.patience_ns = patience_ns
        """Virtual time within which a turn must end in a healed world."""
        self._participants = participants
        if topology not in (ANY, *TOPOLOGIES):
            raise ConfigError("topology", f"there is no {topology!r}; there are {', '.join((ANY, *TOPOLOGIES))}")
        self.topology = topology
        self.groups = [[agent.id for agent in group] for group in self._grouped()]
        agents = [agent for group in self._grouped() for agent in group]
        ids = [agent.id for agent in agents]
        if len(set(ids)) != len(ids):
            raise ConfigError("make_agents", f"two agents have the same id: {', '.join(sorted(ids))}")
        self.registry = MessageRegistry.of_agents(agents, [*messages, *(type(message) for _, message in start)])
        self.forms = AwaitingForms()
        self.start: dict[str, list[tuple[int, object]]] = {}
        """Agent -> messages from outside, each with its number among all of them."""
        self.messages_from_outside = len(start)
        for number, (agent, message) in enumerate(start):
            self.check_start(agent, ids)
            self.start.setdefault(agent, []).append((number, message))
        self.nodes = len(self.groups)
        """Participants of this run. If there are fewer than groups of agents, the last one hosts the rest."""
        self.left_out: frozenset[int] = frozenset()
        """`start` messages that this run leaves out. Only looked up, never iterated."""
        self.schedulers: list[AwaitingScheduler] = []
        self.put_aside: list[str] = []
        self.cuts = 0

    def check_start(self, agent: str, known: Sequence[str]) -> None:
        """Refuse a `start` message that no agent would get."""
        if agent not in known:
            raise ConfigError("start", f"there is no agent {agent!r}; there are {', '.join(sorted(known))}")

    def _grouped(self) -> list[list[Agent]]:
        made = [[item] if isinstance(item, Agent) else list(item) for item in self.make_agents()]
        if self._participants is not None:
            if self._participants < 1:
                raise ConfigError("participants", "a cluster has at least one")
            spread: list[list[Agent]] = [[] for _ in range(self._participants)]
            for index, group in enumerate(made):
                spread[index % self._participants] += group
            made = spread
        if not any(made) and not self.hosts_kinds:
            raise ConfigError("make_agents", "a cluster has at least one agent, or hosts a kind")
        while len(made) < 2:
            made.append([])  # faults of channels need two ends, so there is a participant without agents
        return made

    def agents(self, index: int) -> list[Agent]:
        """Make fresh agents for a participant.

        Raises:
            ConfigError: They differ from the agents of earlier calls.
        """
        # If there are fewer participants than groups, the last one hosts the rest.
        hosted = slice(index, index + 1 if index + 1 < self.nodes else None)
        made = [agent for group in self._grouped()[hosted] for agent in group]
        expected = [agent for group in self.groups[hosted] for agent in group]
        if [agent.id for agent in made] != expected:
            raise ConfigError("make_agents", f"gave {made} where it gave {expected} before")
        return made

    def workload(self, options: Options, targets: dict[str, tuple[str, ...]]) -> UserWorkload:
        """The workload of one run."""
        return UserWorkload(self, options, targets)

    def begin_run(self, what: Run) -> None:
        """Forget the findings of the last run."""
        self.nodes = min(what.options.nodes, len(self.groups))
        self.left_out = frozenset(what.user.left_out if what.user is not None else ())
        self.put_aside = []
        self.cuts = 0

    def end_run(self) -> None:
        """Cancel the tasks that the run has left."""
        for scheduler in self.schedulers:
            scheduler.unwind()
        self.schedulers = []
        self.forms.before.clear()


class UserWorkload(Workload):
    """Users' agents in one run."""

    comes_to_rest: ClassVar[bool] = False
    cut: ClassVar[type[Cut]] = Cut

    def __init__(self, plan: UserPlan, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self._plan = plan
        self.messages = plan.registry.types()  # type: ignore[misc]  # of this run
        self.forms = plan.forms

    def agents(self, participant: str) -> list[Agent]:
        """Make fresh agents for one life."""
        return self._plan.agents(int(participant.removeprefix("p")) - 1)

    def scheduler(self, life: ParticipantLife) -> TurnScheduler:
        """A scheduler with an event loop."""
        cast("Any", life).registry.sent = self._plan.registry.sent  # a cut decodes types that are only sent, too
        scheduler = AwaitingScheduler(life, self._plan.forms)
        self._plan.schedulers.append(scheduler)
        return scheduler

    def begin(self, life: ParticipantLife) -> None:
        """Give the agents their `start` messages."""
        for host in life.hosts:
            for position, (number, message) in enumerate(self._plan.start.get(host.id, ())):
                if number in self._plan.left_out:
                    continue
                name, version, body = host.registry.encode(message)
                identity = blake3(f"{life.boot_id} {host.id} {position}".encode()).digest(length=MESSAGE_ID_BYTES)
                envelope = Envelope(MessageId(identity), OUTSIDE, host.id, name, version, body)
                host.deliver(envelope, encode_envelope(envelope))

    def put_aside(self, life: ParticipantLife, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Note the reason. Users' handlers may raise; their invariant judges the consequences."""
        what = "Stopped" if isinstance(letter, Stopped) else "DeadLetter"
        self._plan.put_aside.append(letter.reason)
        life.note(what, letter.reason)

    def losses(self, cluster: SimulatedCluster, manifest: Manifest) -> int | None:
        """See `Cut.losses`. None: the epoch lacks agents, and is not judged."""
        if len(manifest.members) != len(cluster.participants):
            return None
        return sum(1 for member in manifest.members if cluster.ghost.lives[member.session].number > 1)

    def judge(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the invariants.

        Raises:
            Violation: An invariant does not hold.
        """
        plan, manifest = self._plan, reader.manifest
        losses = self.losses(cluster, manifest) if plan.invariants else None
        if losses is None or (losses and not plan.after_loss):
            return
        plan.cuts += 1
        for invariant in plan.invariants:
            cut = self.cut(
                cluster.store.meant,
                manifest,
                plan.registry,
                ghost=cluster.ghost,
                losses=losses,
                put_aside=plan.put_aside,
                seconds=cluster.world.now / 1e9,
            )
            name = getattr(invariant, "__name__", repr(invariant))
            name = "the invariant" if name == "<lambda>" else name
            try:
                answer = invariant(cut)
            except Exception as error:
                text = str(error) or type(error).__name__
                raise Violation(name, f"epoch {manifest.epoch} at {cut.seconds:.3f} s: {text}{_shown(cut)}") from error
            if answer is not None and not answer:
                raise Violation(name, f"{answer!r} of epoch {manifest.epoch} at {cut.seconds:.3f} s{_shown(cut)}")

    def demand(self, cluster: SimulatedCluster) -> None:
        """Check that no handler waits for ever."""
        running = [turn for scheduler in self._plan.schedulers for turn in scheduler.running_turns()]
        demand_turns_end(cluster, running, self._plan.patience_ns)

    def share(self, participant: str) -> int:
        """0: it is not known what users' agents conserve."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """As `share`."""
        return 0

    def carried(self, envelope: Envelope) -> int:
        """As `share`."""
        return 0


def _shown(cut: Cut) -> str:
    """Describe the cut for people: each agent's state and all messages, shortened."""
    lines = [f"\n  {agent}: {str(cut.state(agent))[:_SHOWN]}" for agent in cut.agents()[:_AGENTS_SHOWN]]
    return "".join(lines) + f"\n  messages: {str(cut.messages())[:_SHOWN]}"
