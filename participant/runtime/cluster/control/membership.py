"""Starts a participant's agents: fresh, from an epoch, or from the turn log.

The state machine decides which and when. This module executes its commands for rollbacks and new topologies.

Each rollback starts an *incarnation*, and the *ancestry* lists those whose work survives in it. A `line` identifies the
successive sessions that share one turn log. A participant is `returning` if its agents may repeat the work of an
earlier process.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.restoration import Restoration
from participant.events import Member, ReleasedBeyond, Restored, Resumed
from participant.runtime.base.part import Part
from protocol.control.messages import Inspect, Restore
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
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.event_stream import EventStream
    from participant.runtime.shared.program import Program
    from protocol.members import Member as ClusterMember
    from protocol.ports import Transport

log = logging.getLogger("cleancut.participant")

_LOGGED_MAX: Final = 20
"""Outputs and steps named in the log after a rollback. The event `ReleasedBeyond` has more."""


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
        """The newest incarnation that an earlier process entered."""
        self._restore_command: Restore | None = None
        """The most recent restore command."""
        self.before_replay: Callable[[], Awaitable[None]] | None = None
        """Called when the log is open, and has not been read."""
        self.turns_recovered = 0
        """Number of turns that were replayed from the log when this process started."""

    async def recover(self) -> None:
        """Replay the turn log, if there is one. Call this before the participant registers.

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
            self._steps.rollbacks.logged = recovered.stepped
        self._epoch = base.epoch
        self._core.machine.resume(
            session=base.session,
            line=base.line,
            incarnation=base.incarnation,
            streams=recovered.streams,
            unrouted=recovered.unrouted,
            inputs=recovered.keys,
            agents=None if recovered.agents == self._program.declared else recovered.agents,
            resumed=recovered.resumed,
            shards=recovered.shards.held,
            cluster=base.identity,
        )

    def forget(self, effect: ForgetResumed) -> None:
        """Discard the recovered state, because the coordinators do not allow resuming from the log."""
        del effect
        log.warning(
            "%s: session %d does not resume from the turn log, because the log no longer matches the cluster: for "
            "example, the cluster has rolled back or its agents have moved since. The state recovered from the log is "
            "discarded, including turns that no epoch has saved. Run `cleancut status` to see whether the cluster "
            "needs a restore",
            self._core.id,
            self._core.machine.session,
        )
        self._restorer.forget()
        self._epoch = self.turns_recovered = 0

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    def persist(self, effect: PersistIncarnation) -> None:
        """Write an incarnation to the disk before it is entered."""
        machine = self._core.machine
        self._restorer.persist(effect.incarnation, machine.session, returns=machine.returning)

    def restore(self, effect: RestoreLocal) -> None:
        """Load the epoch to which the cluster is rolling back."""
        command = effect.order
        self._epoch = command.epoch
        self._restore_command = command
        self._gate.renames = dict(command.renames)
        if self._steps is not None:
            self._steps.stay(self._staying(command))
        self._restorer.restore(command)

    def _staying(self, command: Restore) -> frozenset[str]:
        """The agents that stay here in a restore, excluding those whose name a rename gives to another agent."""
        mine = next(
            (frozenset(member.agents) for member in command.members if member.id == self._core.id), frozenset[str]()
        )
        first_name = command.ancestry.first_name
        shards = next((member.shards for member in command.members if member.id == self._core.id), NO_SHARDS)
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
            return  # Applications assume that a member's agents are running.
        self._events.publish(
            Member(session=machine.session, topology=topology.version, participants=topology.participants())
        )
        if not core.lifetime.member.is_set():
            kinds = ", ".join(sorted({cls.kind for cls in self._program.classes}))
            log.info("%s is ready in cluster %s, and runs %s", core.id, core.cluster, kinds or "no agents")
        core.lifetime.member.set()

    def _awaits_agents(self) -> bool:
        """Whether agents that the program declares are suspended, or all agents of a kind that it hosts."""
        program = self._program
        router = self._core.machine.router
        all_shards_moving = any(router.moving.count(kind) == SHARDS for kind in program.hosted)
        return all_shards_moving or not router.suspended.isdisjoint(program.declared)

    def _begin(self, effect: EnterTopology, member: ClusterMember) -> None:
        machine = self._core.machine
        turn_log = self._turn_log
        input_log = self._gate.log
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
            # Also needed when resuming from the log: the previous process may have died before its effect ledger
            # recorded a rollback. Likewise for agents that start fresh because the rollback's epoch lacks them.
            self._steps.rollbacks.rolled_back(
                self._undone_from(member) if fresh else self._epoch, machine.ancestry, machine.line, member.shards
            )
        if effect.resumed:
            self._events.publish(Resumed(session=machine.session, turns=self.turns_recovered))
        if effect.restored:
            self._events.publish(Restored(epoch=self._epoch, incarnation=machine.incarnation))

    def _undone_from(self, member: ClusterMember) -> int:
        """The epoch from which a joining member may replay steps. Steps that are never replayed are kept forever."""
        ancestry = self._core.machine.ancestry
        steps = self._steps
        if member.agents or member.shards or steps is None or ancestry is None or not ancestry.through:
            return 0
        # No agent starts fresh here, as in a deploy. Only an effect ledger that was offline missed earlier rollbacks.
        # `through[0][1]` is the newest epoch whose work survived the last rollback.
        return ancestry.through[0][1] if steps.backend.shared or self._entered == ancestry.incarnation else 0

    def _log_turns(self, turn_log: TurnLog, effect: EnterTopology, member: ClusterMember) -> None:
        core = self._core
        hosts = core.roster.hosts
        incarnation = core.machine.incarnation
        session = core.machine.session
        if effect.resumed:
            turn_log.continue_log(hosts, incarnation=incarnation, session=session)
            self._notify_restored()
            self._output_delivery.restored(hosts, epoch=self._epoch)
        elif effect.restored:
            turn_log.start_over(
                hosts,
                incarnation=incarnation,
                session=session,
                identity=core.minted_identity(),
                command=self._restore_command,
            )
            core.tasks.spawn(self._report_released(self._epoch), name="what was released beyond the epoch")
        else:
            turn_log.start_over(
                hosts,
                incarnation=incarnation,
                session=session,
                identity=core.minted_identity(),
                # Counts of restarts from scratch (overall and per agent), which keep new message ids unique.
                fresh=member.fresh,
                fresh_of=member.fresh_of,
            )

    def _notify_restored(self) -> None:
        """Have `on_restored` called, after this participant alone has restarted from its log."""
        core = self._core
        now = core.clock.now()
        for host in core.roster.hosts:
            overdue = sum(timer[0] <= now for timer in host.timers)
            restoration = Restoration(
                epoch=self._epoch,
                incarnation=core.machine.incarnation,
                host=core.id,
                waiting=len(host.mailbox),
                timers=len(host.timers) - overdue,
                overdue=overdue,
                session=core.machine.session,
            )
            host.finish_restore(core.cluster_identity(), restoration, ())

    async def _report_released(self, epoch: int) -> None:
        """Report outputs and steps after the epoch of a rollback. They have left the cluster, and are not undone."""
        request = Inspect(session=self._core.machine.session, request=0, epoch=epoch)
        try:
            released = await self._inspection.inspect(request)
        except SnapshotError as error:
            log.warning("%s: cannot list the outputs and steps after epoch %d: %s", self._core.id, epoch, error)
            return
        # A silent sink cannot list its outputs, so it may have received some.
        if not (released.outputs or released.effects or self._inspection.has_silent_sink):
            return
        items = (*released.outputs, *released.effects)
        listed = "; ".join(f"{item.kind} of {item.agent} to {item.place}: {item.token}" for item in items[:_LOGGED_MAX])
        if len(items) > _LOGGED_MAX:
            listed += "; and more"
        log.warning(
            "%s: rolled back to epoch %d; these later outputs and steps are not undone: %s",
            self._core.id,
            epoch,
            listed,
        )
        self._events.publish(
            ReleasedBeyond(epoch=epoch, outputs=released.outputs, effects=released.effects, notes=released.notes)
        )
