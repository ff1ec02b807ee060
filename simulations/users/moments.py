"""Users' agents that go on from a recorded moment. Each run is a fork of it, with stand-ins for steps."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from participant.agents.context import Context
from participant.agents.host import AgentHost
from participant.testing.moment import anew
from participant.testing.stand_ins import StandIns
from protocol.errors import ConfigError
from protocol.keys import ClusterKeys
from simulations.faults.operators.forking import FORK_NAME, FORK_SECRET, Forked
from simulations.mutants.planted import Patcher
from simulations.oracles.cuts.membership import StartedWith
from simulations.storage.object_store import minted
from simulations.storage.store_view import OpenMemory
from simulations.users.on_demand import HostingPlan, HostingWorkload
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant import Agent, Restoration
    from participant.machine.events import Delivery
    from participant.testing.moment import Moment
    from simulations.options import Options, Run
    from simulations.users.workload import UserWorkload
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
        **others: Any,  # noqa: ANN401 - those of `HostingPlan`
    ) -> None:
        makes = (callable(agents) and not isinstance(agents, type)) or agents is tuple

        def make_agents() -> list[list[Agent]]:
            groups = moment.placed(agents() if makes else agents)[0]
            return groups if makes else [[anew(type(each), each.id) for each in group] for group in groups]

        groups, hosted = moment.placed(agents() if makes else agents, hosts)
        moment.demand_fit(groups, hosted)
        self.classes = [*hosted, *(type(agent) for group in groups for agent in group)]
        super().__init__(make_agents, hosts=hosted, **others)
        if self.after_loss:
            raise ConfigError("after_loss", "agents that go on from a moment always come back: leave it out")
        self.sinks = tuple(sorted({*self.sinks, *moment.sinks}))
        self.unknown_sinks: set[str] = set()
        self._stand_ins = stand_ins
        self.begin_at(moment)

    def begin_at(self, moment: Moment) -> None:
        """Let all later runs begin with this moment."""
        self.moment, target = moment, OpenMemory(FORK_NAME)
        identity = moment.identity or minted(0, FORK_NAME)
        fork = moment.fork(target, FORK_NAME, ClusterKeys.from_secret(FORK_SECRET), identity)
        objects = {key: target.find(key) or b"" for key in target.keys()}  # noqa: SIM118 - no dict
        started = StartedWith(topology=0, incarnation=fork.incarnation, sessions={}, agents={}, channels=())
        self.forked = Forked(fork, objects, started, {}, None, identity)

    def begin_run(self, what: Run) -> None:
        """See `UserPlan`."""
        self.stand_ins = StandIns(self._stand_ins, self.moment)
        super().begin_run(what)

        # A restore gives an agent what was in flight channel by channel. In the original, any order could have come about.
        def in_drawn_order(come_back: Callable[..., None]) -> Callable[..., None]:
            def drawn(
                host: AgentHost, cluster: str, told: Restoration, flying: Iterable[Delivery], **more: int
            ) -> None:
                if told.epoch == self.moment.epoch:
                    flying = _interleaved(flying, stream(what.options.seed, f"in flight to {host.id}"))
                come_back(host, cluster, told, flying, **more)

            return drawn

        def noted(emit: Callable[..., object]) -> Callable[..., object]:
            def emits(context: Context, sink: Any, *arguments: object, **keywords: object) -> object:  # noqa: ANN401 - the method's own
                if (name := str(getattr(sink, "name", sink))) not in self.sinks:
                    self.unknown_sinks.add(name)
                return emit(context, sink, *arguments, **keywords)

            return emits

        patcher = Patcher()
        self._watching.callback(patcher.undo)
        patcher.method(AgentHost, "come_back", in_drawn_order)
        patcher.method(Context, "emit", noted)

    def demand_complete(self) -> None:
        """See `UserPlan`."""
        if names := sorted(self.unknown_sinks.difference(self.sinks)):
            raise ConfigError("sinks", f"agents emit to sinks that are not named: give sinks={[*self.sinks, *names]}")
        self.stand_ins.demand_all()

    def workload(self, options: Options, targets: dict[str, tuple[str, ...]]) -> UserWorkload:
        """See `UserPlan`."""
        made = HostingWorkload(self, options, targets)
        made.begins_with = self.forked
        made.settings = {"hooks": [self.stand_ins], "settled_ledgers": self.moment.ledgers}
        return made


def _interleaved(messages: Iterable[Delivery], random: Prng) -> list[Delivery]:
    """The same messages in a drawn order, in which those of each sender keep theirs."""
    queues: dict[str, deque[Delivery]] = {}
    for message in messages:
        queues.setdefault(message[0].source, deque()).append(message)
    waiting, drawn = list(queues.values()), []
    while waiting:
        drawn.append(waiting[at := random.below(len(waiting))].popleft())
        if not waiting[at]:
            del waiting[at]
    return drawn
