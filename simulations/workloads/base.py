"""The base class of workloads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from protocol.envelope import Envelope
from protocol.limits import IN_FLIGHT_BYTES_MAX
from simulations.world.names import Names
from simulations.world.state_forms import StateForms
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.agent import Agent
    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.effects.backend import EffectBackend
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.faults.operators.forking import Forked
    from simulations.options import Options

_decode = msgspec.msgpack.Decoder(Envelope).decode


class Switch:
    """Says whether agents still begin new work. All agents of a run share it; it is part of no state."""

    __slots__ = ("on",)

    def __init__(self) -> None:
        self.on = True


class Workload(ABC):
    """A workload: agents, and a total that they conserve (I5)."""

    messages: ClassVar[tuple[type, ...]] = ()
    """All its message types."""
    forms: StateForms = StateForms()
    """Forms in which the ghost log records states."""
    in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX
    """Number of messages in flight at which a participant refuses outside input."""
    outside_world: ClassVar[bool] = False
    """Whether agents have steps, questions, outputs and logged input. Then participants have disks of their own."""
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    """Kinds of agents that other participants may take (`Options.elsewhere`)."""
    hosted: ClassVar[tuple[type[Agent], ...]] = ()
    """Kinds that all participants host on demand. `take` makes their agents."""
    idle_after: float | None = None
    """Seconds after which agents on demand fall asleep."""
    comes_to_rest: ClassVar[bool] = True
    """Whether agents begin no new work once the switch is off."""
    brief = False
    """The run ends with `demand`. The general demands on a healed world would take as long as all the rest."""
    real_threads: ClassVar[bool] = False
    """Whether handlers start threads that use ``ctx.blocking`` (`simulations.cluster.lockstep`)."""
    item_bytes: ClassVar[int] = 1000
    """Approximate size of its large messages in a channel."""

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        self.options = options
        self.targets = targets
        self.switch = Switch()
        self.names = Names()
        self.begins_with: Forked | None = None
        """A recorded moment of which the cluster is a fork."""
        self.settings: dict[str, Any] = {}
        """Further arguments of each `Participant`."""

    @classmethod
    def says(cls, options: Options, targets: Mapping[str, tuple[str, ...]]) -> float:
        """Average number of messages per tick that go into the busiest channel, even if many are queued there.

        0: agents wait for answers before they send more, or send little in all.
        """
        return 0

    @abstractmethod
    def agents(self, participant: str) -> list[Agent]:
        """Fresh agents of one life."""

    def take(self, agent: str) -> Agent:
        """Make an agent that moves here from another participant; only for `kinds`."""
        raise NotImplementedError

    def take_at(self, life: ParticipantLife, agent: str) -> Agent:
        """As `take`, with the code that this process runs."""
        return self.take(agent)

    def hosted_by(self, life: ParticipantLife) -> tuple[type[Agent], ...]:
        """As `hosted`, with the code that this process runs."""
        return self.hosted

    def brings(self, agent: str) -> int:
        """Amount that a fresh agent adds to the total; only for `kinds`."""
        raise NotImplementedError

    def connected(self, cluster: SimulatedCluster) -> None:  # noqa: B027 - most have nothing to do here
        """The cluster was made. Nothing runs yet."""

    def sinks(self, life: ParticipantLife) -> list[Sink]:
        """The sinks of a life."""
        return []

    def connect(self, life: ParticipantLife, sinks: list[Sink]) -> None:  # noqa: B027 - as above
        """A life was made. Nothing of it runs yet."""

    def taken(self, life: ParticipantLife, agent: Agent) -> None:  # noqa: B027 - as above
        """A life has made an agent that moves here from another participant."""

    def effect_ledger(self, life: ParticipantLife) -> EffectBackend | None:
        """The effect ledger of a life's agents; None: it is on the participant's own disk."""
        return None

    def raise_fence(self, incarnation: int) -> None:  # noqa: B027 - as above
        """A coordinator fences the sinks: they must refuse older writers."""

    def disk_lost(self, participant: str) -> None:  # noqa: B027 - as above
        """A participant comes back with an empty disk."""

    def beside(self, other: Workload) -> None:
        """This cluster has the same world outside as another one, which has its own name."""
        raise NotImplementedError

    def check_fenced(self, incarnation: int) -> None:  # noqa: B027 - as above
        """A participant is ordered into this incarnation.

        Raises:
            Violation: I23, a sink is not fenced.
        """

    def may_go(self, participant: str) -> bool:
        """Whether a participant may go for good now."""
        return True

    def begin(self, life: ParticipantLife) -> None:  # noqa: B027 - most have nothing to do here
        """A life has become a member. The start messages are in its agents' mailboxes."""

    def use_api(self, api: ApiWorld) -> None:  # noqa: B027 - as above
        """The world has the HTTP API: let customers come who use it."""

    def put_aside(self, life: ParticipantLife, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """A message became a dead letter, or an agent stopped. Handlers of a workload never raise, so this is a violation.

        Raises:
            Violation: I6.
        """
        raise Violation("I6", f"{life.name}: a message was put aside: {letter.reason}")

    def parked(self, life: ParticipantLife, turn: Parked) -> None:
        """A turn waits for people.

        Raises:
            Violation: I29. In most worlds a resolver can always tell what became of a step.
        """
        if not (self.options.settled and turn.cause == "in-doubt"):
            raise Violation("I29", f"{turn.agent} is parked: {turn.reason}")
        life.cluster.probes.hit("turn.parked")

    def judge(self, cluster: SimulatedCluster, reader: EpochReader) -> None:  # noqa: B027 - as above
        """Judge an epoch whose manifest has become visible, after the oracles."""

    def judge_end(self, cluster: SimulatedCluster) -> None:  # noqa: B027 - as above
        """Judge the end of a run, when all is quiet."""

    def touched(self) -> list[str]:
        """How often agents have reached the outside. For forks, which must not."""
        return []

    def close(self) -> None:  # noqa: B027 - as above
        """Clean up after the run, whatever its outcome is."""

    def healed(self, cluster: SimulatedCluster) -> None:  # noqa: B027 - as above
        """The faults have ended, and the oracles have demanded nothing yet. May run the world."""

    def demand(self, cluster: SimulatedCluster) -> None:  # noqa: B027 - as above
        """Demand what must happen in a healed world, after the oracles' demands. May run the world.

        Raises:
            LivenessViolation: Something that must happen did not happen.
        """

    @abstractmethod
    def share(self, participant: str) -> int:
        """Amount that a fresh life adds to the total."""

    @abstractmethod
    def held(self, fields: dict[str, Any]) -> int:
        """Amount of the total in an agent's state."""

    @abstractmethod
    def carried(self, envelope: Envelope) -> int:
        """Amount of the total in a message."""

    def held_bytes(self, state: bytes) -> int:
        """Amount of the total in a state as `forms` has recorded it."""
        return self.held(dict(msgspec.msgpack.decode(state)))

    def carried_bytes(self, data: bytes) -> int:
        """Amount of the total in an encoded envelope."""
        return self.carried(_decode(data))
