"""I22 to I28: after a rollback nothing old has an effect, an incarnation is entered once, and agents get back what the epoch had.

What an agent must get back comes from the ghost log, not from the store: its state and mailbox at the cut, and behind that, channel by channel,
the messages that were sent to it before the sender's cut and not received before its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.agents.restoration import RESTORED_TYPE
from participant.logs.inputs import came_with_token
from participant.machine.events import SendControl
from protocol.envelope import Envelope
from protocol.epochs.digests import fence_key
from simulations.oracles.delivery.dead_letters import Failed
from simulations.oracles.recovery.placement import renamed
from simulations.oracles.recovery.timers import check_due, timers_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.machine.events import Effect
    from participant.runtime.persistence.epochs.loader import Loaded
    from protocol.control.messages import Restore
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.oracles.ghost import GhostCut

_decode = msgspec.msgpack.Decoder(Envelope).decode


class Rollbacks:
    """Rollbacks of one run, from the ghost log."""

    def __init__(self) -> None:
        self.totals: dict[int, int] = {}
        """Epoch -> the workload's total in it, judged by I5."""
        self.count = 0
        """Incarnations with a restore order."""
        self._bases: dict[int, int] = {}
        """Incarnation -> epoch."""
        self._lives: dict[tuple[str, int], int] = {}
        """(participant, incarnation) -> session that entered it by a restore order."""
        self._members: dict[int, frozenset[str]] = {}
        """Incarnation -> participants that are restored into it."""
        self._agents: dict[int, dict[str, tuple[str, ...]]] = {}
        """Incarnation -> the agents that each of them restores."""
        self._begun: set[int] = set()
        """Incarnations in which agents run."""

    def has_begun(self, incarnation: int) -> bool:
        """Whether agents run in this incarnation."""
        return incarnation in self._begun

    def ordered(self, life: ParticipantLife, order: Restore, effects: Sequence[Effect]) -> None:
        """A restore order for this process has arrived; `effects` is what the machine made of it.

        Raises:
            Violation: I23, I27, I28.
        """
        cluster = life.cluster
        if not cluster.store.is_durable(fence_key(order.incarnation)):
            raise Violation(
                "I23", f"{life.name} is ordered into incarnation {order.incarnation}, and the store is not fenced"
            )
        cluster.workload.check_fenced(order.incarnation)
        if order.incarnation not in self._bases:
            self.count += 1
        base = self._bases.setdefault(order.incarnation, order.epoch)
        self._members[order.incarnation] = frozenset(member.id for member in order.members)
        self._agents[order.incarnation] = {member.id: member.agents for member in order.members}
        if base != order.epoch:
            raise Violation("I28", f"incarnation {order.incarnation} begins from epoch {base} and from {order.epoch}")
        if order.epoch and cluster.oracles.history.states.get(order.epoch) != "committed":
            raise Violation(
                "I28", f"incarnation {order.incarnation} begins from epoch {order.epoch}, which is not committed"
            )
        if self._lives.get((life.name, order.incarnation)) is not None and order.incarnation == life.ghost.incarnation:
            if any(not isinstance(effect, SendControl) for effect in effects):
                raise Violation(
                    "I27", f"{life.name}: a repeated order into incarnation {order.incarnation} has an effect"
                )
            cluster.probes.hit("restore.repeated")

    def enters(self, life: ParticipantLife, incarnation: int) -> None:
        """A process has obeyed an order, and the incarnation is on its disk.

        Raises:
            Violation: I24.
        """
        known = self._lives.setdefault((life.name, incarnation), life.ghost.session)
        if known != life.ghost.session:
            raise Violation(
                "I24", f"{life.name}: sessions {known} and {life.ghost.session} enter incarnation {incarnation}"
            )

    def begun(self, life: ParticipantLife) -> None:
        """The agents of a restored process begin to run.

        Raises:
            Violation: I5, I28.
        """
        cluster, incarnation = life.cluster, life.ghost.incarnation
        topology = life.machine.topology
        assert topology is not None, "it runs without a topology"
        if incarnation in self._begun:
            return
        self._begun.add(incarnation)
        epoch = self._bases[incarnation]
        if epoch and epoch not in self.totals:
            return  # its manifest was not judged, because a process died just when it became visible
        total = cluster.handovers.worth(cluster.handovers.staying(incarnation))
        here: list[str] = []
        for member in topology.members:
            if member.id not in self._members[incarnation]:
                continue  # it has joined since, before any agent began to run
            other = cluster.ghost.lives.get(member.session)
            if other is None or other.incarnation != incarnation or not other.is_restored:
                if not self._agents[incarnation][member.id]:
                    continue  # a member without agents is dismissed when it dies, and the rollback goes on
                raise Violation(
                    "I28", f"{life.name} runs in incarnation {incarnation}, and {member.id} is not restored"
                )
            total += other.opening or 0
            here += self._agents[incarnation][member.id] if _by_agent(cluster) else [member.id]
        cluster.placements.check_heirs(topology, incarnation)
        fresh = self._fresh(cluster, incarnation, here)
        if fresh is None:
            return
        if total != self.totals.get(epoch, 0) + fresh:
            raise Violation(
                "I5",
                f"incarnation {incarnation} begins with {total}; epoch {epoch} held {self.totals.get(epoch, 0)}, fresh agents "
                f"bring {fresh}",
            )

    def _fresh(self, cluster: SimulatedCluster, incarnation: int, here: list[str]) -> int | None:
        """Change of the total by agents that begin anew, and by those that were given up; None: not known, because a turn is running."""
        beginning = cluster.placements.beginning(incarnation)
        epoch = beginning.epoch
        cuts = cluster.handovers.restored_cuts(epoch, incarnation)
        held = {name: tuple(cut.states) for name, cut in cuts.items()}
        workload = cluster.workload
        if not _by_agent(cluster):
            return sum(workload.share(name) for name in here if name not in held)
        known = {beginning.renames.get(agent, agent) for agents in held.values() for agent in agents}
        fresh = sum(workload.brings(agent) for agent in here if agent not in known)
        for agent in sorted(agent for agents in held.values() for agent in agents):
            if beginning.renames.get(agent, agent) in beginning.dropped:
                cut = next(cut for cut in cuts.values() if agent in cut.states)
                if not cut.states[agent]:
                    return None
                fresh -= workload.held(dict(msgspec.msgpack.decode(cut.states[agent])))
                fresh -= sum(map(workload.carried_bytes, self._waiting(cluster, cuts, cut, agent, epoch)))
        return fresh

    def restored(self, life: ParticipantLife, order: Restore, loaded: Loaded) -> None:
        """The agents of a process were loaded.

        Raises:
            Violation: I26.
        """
        cluster = life.cluster
        if cluster.incarnation_on_disk(life) < order.incarnation:
            raise Violation("I24", f"{life.name} loads incarnation {order.incarnation}, which is not on its disk")
        cluster.probes.hit("restore.loaded_epoch" if order.epoch else "restore.loaded_start")
        if cluster.recorded is not None and order.epoch == cluster.recorded.epoch:
            return  # the ghost log was not there at this cut
        cuts = cluster.handovers.restored_cuts(order.epoch, order.incarnation)
        me = next(member for member in order.members if member.id == life.name)
        placed = {*me.agents, *(agent for cut in cuts.values() for agent in cut.states if agent in me.shards)}
        if {host.id for host in loaded.hosts} != placed:
            raise Violation(
                "I26", f"{life.name} is to host {sorted(placed)}, and has {[host.id for host in loaded.hosts]}"
            )
        renames = cluster.placements.beginning(order.incarnation).renames
        firsts = {new: old for old, new in renames.items()}
        forms = cluster.workload.forms
        had = life.ghost.had
        for host in loaded.hosts:
            # An agent with the former name of one in the epoch is another agent.
            was = firsts.get(host.id, "" if host.id in renames else host.id)
            source = next((name for name, cut in cuts.items() if was in cut.states), None)
            if source is None:
                continue  # a fresh agent: its mailbox has the start message, and I5 judges the total
            cut = cuts[source]
            state = forms.at_cut(host)
            if cut.states[was] and state and state != cut.states[was]:
                raise Violation(
                    "I26", f"{life.name}: {host.id} does not have the state of its cut of epoch {order.epoch}"
                )
            cut.failed[was].renamed(renames).check(f"{life.name}, {host.id} from epoch {order.epoch}", Failed.of(host))
            waiting = self._waiting(cluster, cuts, cut, was, order.epoch)
            had |= cut.had
            had.update(message.id for message in map(_decode, waiting) if came_with_token(message.source, message.id))
            expected = [renamed(data, renames) for data in waiting]
            mailbox = [data for envelope, data in host.unhandled() if envelope.type != RESTORED_TYPE]
            if mailbox != expected:
                raise Violation(
                    "I26",
                    f"{life.name}: {host.id} has {len(mailbox)} messages, {len(expected)} were there or on their way at its "
                    f"cut of epoch {order.epoch}, or they are others",
                )
            if len(host.timers) != len(cut.timers[was]):
                raise Violation(
                    "I26", f"{life.name}: {host.id} has {len(host.timers)} timers of {len(cut.timers[was])}"
                )
            if all(self._age_is_known(cluster, each) for each in (order.epoch, *order.ages)):
                before = {renamed(data, renames): due for data, due in cut.timers[was].items()}
                check_due(f"{life.name}, {host.id}", timers_of(host), before)

    @staticmethod
    def _age_is_known(cluster: SimulatedCluster, epoch: int) -> bool:
        """Whether each leader can tell how old an epoch is without a wall clock: it was there when the epoch started."""
        return len(cluster.oracles.history.heard.get(epoch, ())) == len(cluster.log.names)

    @staticmethod
    def _waiting(
        cluster: SimulatedCluster, cuts: dict[str, GhostCut], cut: GhostCut, agent: str, epoch: int
    ) -> list[bytes]:
        """Messages in an agent's mailbox at the cut, and behind them those on their way to it, channel by channel."""
        found = [data for data in cut.mailboxes[agent] if _decode(data).type != RESTORED_TYPE]
        had = set(cut.had)
        for name in sorted(cuts):
            for stream, sent in cuts[name].sent.items():
                if stream.target_session != cut.line or stream.incarnation != _incarnation(cluster, epoch):
                    continue
                flying = stream.sent[cut.received.get(stream, 0) : sent]
                if flying:
                    cluster.probes.hit("restore.in_flight")
                for data in flying:
                    message = _decode(data)
                    if message.target != agent:
                        continue
                    if came_with_token(message.source, message.id):
                        if message.id in had:
                            continue  # the agent had been given this input by another way
                        had.add(message.id)
                    found.append(data)
        return found


def _by_agent(cluster: SimulatedCluster) -> bool:
    """Whether a participant may have other agents than its program declares."""
    return cluster.options.elsewhere or cluster.options.deploys


def _incarnation(cluster: SimulatedCluster, epoch: int) -> int:
    """Incarnation in which an epoch was taken."""
    return int(cluster.oracles.history.started[epoch].incarnation)
