"""Starts a participant's agents: fresh, from an epoch, or from the log of turns.

The machine decides which of these, and when. This module carries out its orders for a rollback and for each new topology.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from participant.agents.restoration import Restoration
from participant.events import Member, ReleasedBeyond, Restored, Resumed
from participant.runtime.base.part import Part
from protocol.control.messages import Inspect
from protocol.errors import SnapshotError
from protocol.shards import NO_SHARDS, SHARDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.machine.events import EnterTopology, ForgetResumed, PersistIncarnation, RestoreLocal
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.cluster.control.retention import Retention
    from participant.runtime.cluster.hosting.restorer import Restorer
    from participant.runtime.cluster.operators.failures import Failures
    from participant.runtime.cluster.operators.inspection import Inspection
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.execution.turns.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.event_stream import EventStream
    from participant.runtime.shared.program import Program
    from protocol.control.messages import Restore
    from protocol.members import Member as ClusterMember
    from protocol.ports import Transport

log = logging.getLogger("cleancut.participant")


class Membership(Part):
    """Starts and restores the agents of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        program: Program,
        restorer: Restorer,
        scheduler: TurnScheduler,
        failures: Failures,
        gate: InputGate,
        output_delivery: OutputDelivery,
        retention: Retention,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
        inspection: Inspection,
        wire: Transport,
        events: EventStream,
    ) -> None:
        self._core = core
        self._program = program
        self._restorer = restorer
        self._scheduler = scheduler
        self._failures = failures
        self._gate = gate
        self._output_delivery = output_delivery
        self._retention = retention
        self._steps = steps
        self._turn_log = turn_log
        self._inspection = inspection
        self._wire = wire
        self._events = events
        self._epoch = 0
        """The epoch from which the agents come; 0: none."""
        self._entered = core.machine.entered
        """By earlier processes."""
        self._order: Restore | None = None
        """The restore order that was obeyed last."""
        self.before_replay: Callable[[], Awaitable[None]] | None = None
        """Called when the log is open, and has not been read."""
        self.turns_recovered = 0
        """Number of turns that were replayed from the log when this process started."""

    async def recover(self) -> None:
        """Bring the agents to where the log of turns ends, if there is one. To be called before the participant registers.

        Raises:
            SnapshotError: See `Restorer.recover`.
        """
        if self._turn_log is None:
            return
        if self.before_replay is not None:
            await self.before_replay()
        recovered = await self._restorer.recover()
        if recovered is None:
            return
        base = recovered.base
        self.turns_recovered = recovered.turns
        if self._steps is not None:
            self._steps.logged = recovered.stepped
        self._epoch = base.epoch
        self._core.machine.resume(
            session=base.session,
            line=base.line,
            incarnation=base.incarnation,
            streams=recovered.streams,
            unrouted=recovered.unrouted,
            inputs=recovered.input_tokens,
            agents=None if recovered.agents == self._program.declared else recovered.agents,
            resumed=recovered.resumed,
            shards=recovered.shards.held,
            cluster=base.identity,
        )

    def forget(self, effect: ForgetResumed) -> None:
        """Begin without the log, because the coordinators do not let this process continue from it."""
        del effect
        log.warning("%s: session %d does not go on from the log of turns", self._core.id, self._core.machine.session)
        self._restorer.forget()
        self._epoch = self.turns_recovered = 0

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    def persist(self, effect: PersistIncarnation) -> None:
        """Write an incarnation to the disk before it is entered."""
        machine = self._core.machine
        self._restorer.persist(effect.incarnation, machine.session, returns=machine.returning)

    def restore(self, effect: RestoreLocal) -> None:
        """Load the epoch to which the cluster goes back."""
        order = effect.order
        self._epoch = order.epoch
        self._order = order
        self._gate.renames = dict(order.renames)
        if self._steps is not None:
            self._steps.stay(self._staying(order))
        self._restorer.restore(order)

    def _staying(self, order: Restore) -> frozenset[str]:
        """Agents of this participant that stay here under an order. With renames, another agent may get one of their names."""
        mine = next((frozenset(each.agents) for each in order.members if each.id == self._core.id), frozenset[str]())
        first_name = order.ancestry.first_name
        shards = next((each.shards for each in order.members if each.id == self._core.id), NO_SHARDS)
        return frozenset(
            host.id
            for host in self._core.roster.hosts
            if (host.id in mine or host.id in shards) and host.lineage == first_name(host.id)
        )

    # --- topologies ---------------------------------------------------------------------------------------------------

    def entered(self, effect: EnterTopology) -> None:
        """Exchange frames with the peers of a topology. With the first topology of an incarnation, the agents start."""
        core = self._core
        topology = effect.topology
        machine = core.machine
        self._wire.set_peers({str(peer): address for peer, address in effect.peers.items()})
        if effect.first:
            member = topology.member(core.id)
            assert member is not None, "a topology without us"
            self._begin(effect, member)
        if self._turn_log is not None:
            self._turn_log.streams(effect.lines)
        self._output_delivery.enter(machine.incarnation, machine.session)
        if not core.lifetime.member.is_set() and self._awaits_agents():
            return  # users take a member's agents for running
        self._events.tell(
            Member(session=machine.session, topology=topology.version, participants=topology.participants())
        )
        core.lifetime.member.set()

    def _awaits_agents(self) -> bool:
        """Whether agents that the program declares are suspended, or all agents of a kind that it hosts."""
        program, router = self._program, self._core.machine.router
        whole = any(router.moving.count(kind) == SHARDS for kind in program.hosted)
        return whole or not router.suspended.isdisjoint(program.declared)

    def _begin(self, effect: EnterTopology, member: ClusterMember) -> None:
        machine, turn_log, input_log = self._core.machine, self._turn_log, self._gate.log
        fresh = not effect.restored and not effect.resumed
        self._retention.begin(machine.newest_epoch if fresh else self._epoch)
        if fresh:
            self._restorer.start(member, machine.ancestry, returns=machine.returning)
        if turn_log is not None:
            # The log must begin before the first turn.
            self._log_turns(turn_log, effect, member)
        self._failures.begin()
        self._scheduler.start()
        self._gate.begin(
            None if fresh else self._epoch, position=self._restorer.input_position, began=self._restorer.input_from
        )
        if input_log is not None and turn_log is not None and not effect.resumed:
            turn_log.input_from(input_log.position)
        if self._steps is not None and (not fresh or machine.incarnation > 1):
            # This also concerns a process that continues from its log: the one before may have died before its ledger heard of a
            # rollback. And it concerns agents that begin anew because the epoch of a rollback does not have them.
            self._steps.rolled_back(
                self._undone_from(member) if fresh else self._epoch, machine.ancestry, machine.line, member.shards
            )
        if effect.resumed:
            self._events.tell(Resumed(session=machine.session, turns=self.turns_recovered))
        if effect.restored:
            self._events.tell(Restored(epoch=self._epoch, incarnation=machine.incarnation))

    def _undone_from(self, member: ClusterMember) -> int:
        """The epoch from which steps may come again at a member that joins. Those that never do are kept for good."""
        ancestry, steps = self._core.machine.ancestry, self._steps
        if member.agents or member.shards or steps is None or ancestry is None or not ancestry.through:
            return 0
        # As in a deploy, no agent begins anew. Only a ledger that was away has missed earlier rollbacks.
        return ancestry.through[0][1] if steps.backend.shared or self._entered == ancestry.incarnation else 0

    def _log_turns(self, turn_log: TurnLog, effect: EnterTopology, member: ClusterMember) -> None:
        core = self._core
        hosts, incarnation, session = core.roster.hosts, core.machine.incarnation, core.machine.session
        if effect.resumed:
            turn_log.go_on(hosts, incarnation=incarnation, session=session)
            self._tell_agents()
            self._output_delivery.restored(hosts, epoch=self._epoch)
        elif effect.restored:
            turn_log.start_over(
                hosts, incarnation=incarnation, session=session, identity=core.minted_identity(), order=self._order
            )
            core.tasks.spawn(self._tell_released(self._epoch), name="what was released beyond the epoch")
        else:
            turn_log.start_over(
                hosts,
                incarnation=incarnation,
                session=session,
                identity=core.minted_identity(),
                fresh=member.fresh,
                fresh_of=member.fresh_of,
            )

    def _tell_agents(self) -> None:
        """Have `on_restored` called, after this participant alone has restarted from its log."""
        core = self._core
        now = core.clock.now()
        for host in core.roster.hosts:
            overdue = sum(timer[0] <= now for timer in host.timers)
            what = Restoration(
                epoch=self._epoch,
                incarnation=core.machine.incarnation,
                host=core.id,
                waiting=len(host.mailbox),
                timers=len(host.timers) - overdue,
                overdue=overdue,
                session=core.machine.session,
            )
            host.come_back(core.cluster_identity(), what, ())

    async def _tell_released(self, epoch: int) -> None:
        """Report outputs and steps after the epoch of a rollback. They have left the cluster, and are not undone."""
        asked = Inspect(session=self._core.machine.session, request=0, epoch=epoch)
        try:
            found = await self._inspection.inspect(asked)
        except SnapshotError as error:
            log.warning("%s: what had been released beyond epoch %d cannot be listed: %s", self._core.id, epoch, error)
            return
        if not (found.outputs or found.effects or self._inspection.has_silent_sink):
            return
        listed = "; ".join(
            f"{each.kind} of {each.agent} to {each.place}: {each.token}" for each in (*found.outputs, *found.effects)
        )
        log.warning(
            "%s: the agents are back at epoch %d; this has reached the world since, and stays: %s",
            self._core.id,
            epoch,
            listed,
        )
        self._events.tell(ReleasedBeyond(epoch=epoch, outputs=found.outputs, effects=found.effects, notes=found.notes))
