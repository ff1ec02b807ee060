"""Checks rollbacks (invariants I22 to I28).

A rollback restores all participants from one epoch and starts a new incarnation. Nothing from an older incarnation may
have an effect afterwards, and each participant enters an incarnation once.

The expected state comes from the simulator's own record of the cut, not from the store. Each agent must get back its
state and mailbox, followed, channel by channel, by the messages that were in flight to it.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.agents.restoration import RESTORED_TYPE
from participant.logs.inputs import came_with_token
from participant.machine.events import SendControl
from protocol.envelope import Envelope
from protocol.epochs.digests import fence_key
from simulations.oracles.delivery.dead_letters import FailureState
from simulations.oracles.recovery.placement import renamed
from simulations.oracles.recovery.timers import check_due, timers_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.machine.events import Effect
    from participant.runtime.persistence.epochs.loader import Loaded
    from protocol.control.messages import Restore
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.ground_truth import RecordedCut

_decode = msgspec.msgpack.Decoder(Envelope).decode


class Rollbacks:
    """Rollbacks of one run, from the ground truth."""

    def __init__(self) -> None:
        self.totals: dict[int, int] = {}
        """Epoch -> the workload's total in it, checked by I5."""
        self.count = 0
        """Number of incarnations for which a restore command was sent."""
        self._bases: dict[int, int] = {}
        """Incarnation -> epoch."""
        self._sessions: dict[tuple[str, int], int] = {}
        """(participant, incarnation) -> session that entered it by a restore command."""
        self._members: dict[int, frozenset[str]] = {}
        """Incarnation -> participants that are restored into it."""
        self._agents: dict[int, dict[str, tuple[str, ...]]] = {}
        """Incarnation -> the agents that each of them restores."""
        self._begun: set[int] = set()
        """Incarnations in which agents run."""

    def has_begun(self, incarnation: int) -> bool:
        """Whether agents run in this incarnation."""
        return incarnation in self._begun

    def restore_received(self, process: ParticipantProcess, command: Restore, effects: Sequence[Effect]) -> None:
        """Check a restore command and the `effects` with which the state machine responded.

        Raises:
            Violation: I23, I27, I28.
        """
        cluster = process.cluster
        if not cluster.store.is_durable(fence_key(command.incarnation)):
            raise Violation(
                "I23", f"{process.name} is ordered into incarnation {command.incarnation}, and the store is not fenced"
            )
        cluster.workload.check_fenced(command.incarnation)
        if command.incarnation not in self._bases:
            self.count += 1
        base = self._bases.setdefault(command.incarnation, command.epoch)
        self._members[command.incarnation] = frozenset(member.id for member in command.members)
        self._agents[command.incarnation] = {member.id: member.agents for member in command.members}
        if base != command.epoch:
            raise Violation(
                "I28", f"incarnation {command.incarnation} begins from epoch {base} and from {command.epoch}"
            )
        if command.epoch and cluster.oracles.history.states.get(command.epoch) != "committed":
            raise Violation(
                "I28", f"incarnation {command.incarnation} begins from epoch {command.epoch}, which is not committed"
            )
        if (
            self._sessions.get((process.name, command.incarnation)) is not None
            and command.incarnation == process.truth.incarnation
        ):
            if any(not isinstance(effect, SendControl) for effect in effects):
                raise Violation(
                    "I27", f"{process.name}: a repeated restore of incarnation {command.incarnation} has an effect"
                )
            cluster.probes.hit("restore.repeated")

    def enters(self, process: ParticipantProcess, incarnation: int) -> None:
        """Check that only one session of a participant persists its entry into an incarnation.

        Raises:
            Violation: I24.
        """
        known = self._sessions.setdefault((process.name, incarnation), process.truth.session)
        if known != process.truth.session:
            raise Violation(
                "I24", f"{process.name}: sessions {known} and {process.truth.session} enter incarnation {incarnation}"
            )

    def begun(self, process: ParticipantProcess) -> None:
        """When restored agents first run, check that all members are restored and the conserved total is right.

        Raises:
            Violation: I5, I28.
        """
        cluster = process.cluster
        incarnation = process.truth.incarnation
        topology = process.machine.topology
        assert topology is not None, "it runs without a topology"
        if incarnation in self._begun:
            return
        self._begun.add(incarnation)
        epoch = self._bases[incarnation]
        if epoch and epoch not in self.totals:
            return  # its manifest was not checked, because a process died just when it became visible
        total = cluster.handovers.total_of(cluster.handovers.staying(incarnation))
        present: list[str] = []
        for member in topology.members:
            if member.id not in self._members[incarnation]:
                continue  # it has joined since, before any agent began to run
            other = cluster.truth.processes.get(member.session)
            if other is None or other.incarnation != incarnation or not other.is_restored:
                if not self._agents[incarnation][member.id]:
                    continue  # a member without agents is dismissed when it dies, and the rollback continues
                raise Violation(
                    "I28", f"{process.name} runs in incarnation {incarnation}, and {member.id} is not restored"
                )
            total += other.opening_share or 0
            present += self._agents[incarnation][member.id] if _by_agent(cluster) else [member.id]
        cluster.placements.check_unrouted(topology, incarnation)
        fresh = self._fresh(cluster, incarnation, present)
        if fresh is None:
            return
        if total != self.totals.get(epoch, 0) + fresh:
            raise Violation(
                "I5",
                f"incarnation {incarnation} begins with {total}; epoch {epoch} held {self.totals.get(epoch, 0)}, "
                f"fresh agents bring {fresh}",
            )

    def _fresh(self, cluster: SimulatedCluster, incarnation: int, present: list[str]) -> int | None:
        """Return how new and abandoned agents change the total, or None if a turn running at the cut hides it."""
        beginning = cluster.placements.beginning(incarnation)
        epoch = beginning.epoch
        cuts = cluster.handovers.restored_cuts(epoch, incarnation)
        held = {name: tuple(cut.states) for name, cut in cuts.items()}
        workload = cluster.workload
        if not _by_agent(cluster):
            return sum(workload.share(name) for name in present if name not in held)
        known = {beginning.renames.get(agent, agent) for agents in held.values() for agent in agents}
        fresh = sum(workload.initial_amount(agent) for agent in present if agent not in known)
        for agent in sorted(agent for agents in held.values() for agent in agents):
            if beginning.renames.get(agent, agent) in beginning.dropped:
                cut = next(cut for cut in cuts.values() if agent in cut.states)
                if not cut.states[agent]:
                    return None
                fresh -= workload.held(dict(msgspec.msgpack.decode(cut.states[agent])))
                fresh -= sum(map(workload.carried_bytes, self._waiting(cluster, cuts, cut, agent, epoch)))
        return fresh

    def restored(self, process: ParticipantProcess, command: Restore, loaded: Loaded) -> None:
        """Compare the agents that a process has loaded with their state at the cut.

        Raises:
            Violation: I26.
        """
        cluster = process.cluster
        if cluster.incarnation_on_disk(process) < command.incarnation:
            raise Violation("I24", f"{process.name} loads incarnation {command.incarnation}, which is not on its disk")
        cluster.probes.hit("restore.loaded_epoch" if command.epoch else "restore.loaded_start")
        if cluster.recorded is not None and command.epoch == cluster.recorded.epoch:
            # The epoch predates this simulation, so there is no ground truth for it.
            return
        cuts = cluster.handovers.restored_cuts(command.epoch, command.incarnation)
        me = next(member for member in command.members if member.id == process.name)
        placed = {*me.agents, *(agent for cut in cuts.values() for agent in cut.states if agent in me.shards)}
        if {host.id for host in loaded.hosts} != placed:
            raise Violation(
                "I26", f"{process.name} is to host {sorted(placed)}, and has {[host.id for host in loaded.hosts]}"
            )
        renames = cluster.placements.beginning(command.incarnation).renames
        old_names = {new: old for old, new in renames.items()}
        forms = cluster.workload.forms
        seen_inputs = process.truth.seen_inputs
        for held in process.truth.sleep.uncreated().values():
            seen_inputs.update(
                message.id for message in map(_decode, held) if came_with_token(message.source, message.id)
            )
        for host in loaded.hosts:
            # A new agent that reuses a renamed agent's old name has no state in the epoch.
            old_name = old_names.get(host.id, "" if host.id in renames else host.id)
            source = next((name for name, cut in cuts.items() if old_name in cut.states), None)
            if source is None:
                continue  # a fresh agent: its mailbox has the start message, and I5 checks the total
            cut = cuts[source]
            state = forms.at_cut(host)
            if cut.states[old_name] and state and state != cut.states[old_name]:
                raise Violation(
                    "I26", f"{process.name}: {host.id} does not have the state of its cut of epoch {command.epoch}"
                )
            cut.failed[old_name].renamed(renames).check(
                f"{process.name}, {host.id} from epoch {command.epoch}", FailureState.of(host)
            )
            waiting = self._waiting(cluster, cuts, cut, old_name, command.epoch)
            seen_inputs |= cut.had
            seen_inputs.update(
                message.id for message in map(_decode, waiting) if came_with_token(message.source, message.id)
            )
            expected = [renamed(data, renames) for data in waiting]
            mailbox = [data for envelope, data in host.unhandled() if envelope.type != RESTORED_TYPE]
            if mailbox != expected:
                raise Violation(
                    "I26",
                    f"{process.name}: the {len(mailbox)} messages of {host.id} differ from the {len(expected)} "
                    f"that were queued or in flight at the cut of epoch {command.epoch}",
                )
            if len(host.timers) != len(cut.timers[old_name]):
                raise Violation(
                    "I26", f"{process.name}: {host.id} has {len(host.timers)} timers of {len(cut.timers[old_name])}"
                )
            if all(self._age_is_known(cluster, epoch) for epoch in (command.epoch, *command.ages)):
                before = {renamed(data, renames): due for data, due in cut.timers[old_name].items()}
                check_due(f"{process.name}, {host.id}", timers_of(host), before)

    @staticmethod
    def _age_is_known(cluster: SimulatedCluster, epoch: int) -> bool:
        """Whether every coordinator saw the epoch start, and so knows its age without a wall clock."""
        return len(cluster.oracles.history.saw_start.get(epoch, ())) == len(cluster.log.names)

    @staticmethod
    def _waiting(
        cluster: SimulatedCluster, cuts: dict[str, RecordedCut], cut: RecordedCut, agent: str, epoch: int
    ) -> list[bytes]:
        """Return an agent's mailbox at the cut, followed by the messages in flight to it, channel by channel."""
        messages = [data for data in cut.mailboxes[agent] if _decode(data).type != RESTORED_TYPE]
        seen_inputs = set(cut.had)
        for name in sorted(cuts):
            for stream, sent in cuts[name].sent.items():
                if stream.target_session != cut.line or stream.incarnation != _incarnation(cluster, epoch):
                    continue
                in_flight = stream.sent[cut.received.get(stream, 0) : sent]
                if in_flight:
                    cluster.probes.hit("restore.in_flight")
                for data in in_flight:
                    message = _decode(data)
                    if message.target != agent:
                        continue
                    if came_with_token(message.source, message.id):
                        if message.id in seen_inputs:
                            # The agent already received this input by another route.
                            continue
                        seen_inputs.add(message.id)
                    messages.append(data)
        return messages


def _by_agent(cluster: SimulatedCluster) -> bool:
    """Whether a participant may have other agents than its program declares."""
    return cluster.options.elsewhere or cluster.options.deploys


def _incarnation(cluster: SimulatedCluster, epoch: int) -> int:
    """Incarnation in which an epoch was taken."""
    return int(cluster.oracles.history.started[epoch].incarnation)
