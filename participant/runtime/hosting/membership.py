"""Starts a participant's agents: fresh, from an epoch, or from the log of turns.

The machine decides which of these, and when. This module carries out its orders for a rollback and for each new topology.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.restoration import Restoration
from participant.events import Member, ReleasedBeyond, Restored, Resumed
from participant.runtime.operators.restore_check import inspect
from protocol.control.messages import Inspect
from protocol.errors import SnapshotError
from protocol.shards import NO_SHARDS, SHARDS

if TYPE_CHECKING:
    from participant.machine.events import EnterTopology, ForgetResumed, PersistIncarnation, RestoreLocal
    from participant.runtime.driver import Driver
    from participant.runtime.turn_log.log import TurnLog
    from protocol.control.messages import Inspected, Restore
    from protocol.members import Member as ClusterMember

log = logging.getLogger("cleancut.participant")


class Membership:
    """Starts and restores the agents of one participant."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._epoch = 0
        """The epoch from which the agents come; 0: none."""
        self._entered = driver.machine.entered
        """By earlier processes."""
        self._order: Restore | None = None
        """The restore order that was obeyed last."""
        self.turns_recovered = 0
        """Number of turns that were replayed from the log when this process started."""

    async def recover(self) -> None:
        """Bring the agents to where the log of turns ends, if there is one. To be called before the participant registers.

        Raises:
            SnapshotError: See `Restorer.recover`.
        """
        driver = self._driver
        if driver.turn_log is None:
            return
        recovered = await driver.restorer.recover()
        if recovered is None:
            return
        base = recovered.base
        self.turns_recovered = recovered.turns
        if driver.steps is not None:
            driver.steps.logged = recovered.stepped
        self._epoch = base.epoch
        driver.machine.resume(
            session=base.session,
            line=base.line,
            incarnation=base.incarnation,
            streams=recovered.streams,
            unrouted=recovered.unrouted,
            inputs=recovered.input_tokens,
            agents=None if recovered.agents == driver.program.declared else recovered.agents,
            resumed=recovered.resumed,
            shards=recovered.shards.held,
            cluster=base.identity,
        )

    def forget(self, effect: ForgetResumed) -> None:
        """Begin without the log, because the coordinators do not let this process continue from it."""
        del effect
        driver = self._driver
        log.warning("%s: session %d does not go on from the log of turns", driver.id, driver.machine.session)
        driver.restorer.forget()
        self._epoch = self.turns_recovered = 0

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    def persist(self, effect: PersistIncarnation) -> None:
        """Write an incarnation to the disk before it is entered."""
        machine = self._driver.machine
        self._driver.restorer.persist(effect.incarnation, machine.session, returns=machine.returning)

    def restore(self, effect: RestoreLocal) -> None:
        """Load the epoch to which the cluster goes back."""
        driver, order = self._driver, effect.order
        self._epoch = order.epoch
        self._order = order
        driver.input.renames = dict(order.renames)
        if driver.steps is not None:
            driver.steps.stay(self._staying(order))
        driver.restorer.restore(order)

    def _staying(self, order: Restore) -> frozenset[str]:
        """Agents of this participant that stay here under an order. With renames, another agent may get one of their names."""
        driver = self._driver
        mine = next((frozenset(each.agents) for each in order.members if each.id == driver.id), frozenset[str]())
        first_name = order.ancestry.first_name
        shards = next((each.shards for each in order.members if each.id == driver.id), NO_SHARDS)
        return frozenset(
            host.id
            for host in driver.hosts
            if (host.id in mine or host.id in shards) and host.lineage == first_name(host.id)
        )

    async def inspect(self, asked: Inspect) -> Inspected:
        """Tell what a rollback to an epoch would find here: whether the code fits, and what has left since."""
        driver = self._driver
        return await inspect(
            asked,
            agents=[*driver.program.agents, *(host.agent for host in driver.hosts)],
            factories=driver.program.factories
            | {kind: cls for cls in driver.program.classes for kind in cls.__cleancut_kinds__},
            sinks=driver.sinks,
            steps=driver.steps,
            check=partial(driver.check_states, asked.epoch, asked.agents, shards=asked.shards),
        )

    # --- topologies ---------------------------------------------------------------------------------------------------

    def enter(self, effect: EnterTopology) -> None:
        """Exchange frames with the peers of a topology. With the first topology of an incarnation, the agents start."""
        driver, topology = self._driver, effect.topology
        machine = driver.machine
        driver.wire.set_peers({str(peer): address for peer, address in effect.peers.items()})
        if effect.first:
            member = topology.member(driver.id)
            assert member is not None, "a topology without us"
            self._begin(effect, member)
        if driver.turn_log is not None:
            driver.turn_log.streams(effect.lines)
        driver.output_delivery.enter(machine.incarnation, machine.session)
        if not driver.lifetime.member.is_set() and self._awaits_agents():
            return  # users take a member's agents for running
        driver.events.tell(
            Member(session=machine.session, topology=topology.version, participants=topology.participants())
        )
        driver.lifetime.member.set()

    def _awaits_agents(self) -> bool:
        """Whether agents that the program declares are suspended, or all agents of a kind that it hosts."""
        program, router = self._driver.program, self._driver.machine.router
        whole = any(router.moving.count(kind) == SHARDS for kind in program.hosted)
        return whole or not router.suspended.isdisjoint(program.declared)

    def _begin(self, effect: EnterTopology, member: ClusterMember) -> None:
        driver = self._driver
        machine, turn_log, input_log = driver.machine, driver.turn_log, driver.input.log
        fresh = not effect.restored and not effect.resumed
        driver.retention.begin(machine.newest_epoch if fresh else self._epoch)
        if fresh:
            driver.restorer.start(member, machine.ancestry, returns=machine.returning)
        if turn_log is not None:
            # The log must begin before the first turn.
            self._log_turns(turn_log, effect, member)
        driver.failures.begin()
        driver.scheduler.start()
        driver.input.begin(None if fresh else self._epoch)
        if input_log is not None and turn_log is not None and not effect.resumed:
            turn_log.input_from(input_log.position)
        if driver.steps is not None and (not fresh or machine.incarnation > 1):
            # This also concerns a process that continues from its log: the one before may have died before its ledger heard of a
            # rollback. And it concerns agents that begin anew because the epoch of a rollback does not have them.
            driver.steps.rolled_back(
                self._undone_from(member) if fresh else self._epoch, machine.ancestry, machine.line, member.shards
            )
        if effect.resumed:
            driver.events.tell(Resumed(session=machine.session, turns=self.turns_recovered))
        if effect.restored:
            driver.events.tell(Restored(epoch=self._epoch, incarnation=machine.incarnation))

    def _undone_from(self, member: ClusterMember) -> int:
        """The epoch from which steps may come again at a member that joins. Those that never do are kept for good."""
        ancestry, steps = self._driver.machine.ancestry, self._driver.steps
        if member.agents or member.shards or steps is None or ancestry is None or not ancestry.through:
            return 0
        # As in a deploy, no agent begins anew. Only a ledger that was away has missed earlier rollbacks.
        return ancestry.through[0][1] if steps.backend.shared or self._entered == ancestry.incarnation else 0

    def _log_turns(self, turn_log: TurnLog, effect: EnterTopology, member: ClusterMember) -> None:
        driver = self._driver
        hosts, incarnation, session = driver.hosts, driver.machine.incarnation, driver.machine.session
        if effect.resumed:
            turn_log.go_on(hosts, incarnation=incarnation, session=session)
            self._tell_agents()
            driver.output_delivery.restored(hosts, epoch=self._epoch)
        elif effect.restored:
            turn_log.start_over(
                hosts, incarnation=incarnation, session=session, identity=driver.minted_identity(), order=self._order
            )
            driver.tasks.spawn(self._tell_released(self._epoch), name="what was released beyond the epoch")
        else:
            turn_log.start_over(
                hosts,
                incarnation=incarnation,
                session=session,
                identity=driver.minted_identity(),
                fresh=member.fresh,
                fresh_of=member.fresh_of,
            )

    def _tell_agents(self) -> None:
        """Have `on_restored` called, after this participant alone has restarted from its log."""
        driver = self._driver
        now = driver.clock.now()
        for host in driver.hosts:
            overdue = sum(timer[0] <= now for timer in host.timers)
            what = Restoration(
                epoch=self._epoch,
                incarnation=driver.machine.incarnation,
                host=driver.id,
                waiting=len(host.mailbox),
                timers=len(host.timers) - overdue,
                overdue=overdue,
                session=driver.machine.session,
            )
            host.come_back(driver.cluster_identity(), what, ())

    async def _tell_released(self, epoch: int) -> None:
        """Report outputs and steps after the epoch of a rollback. They have left the cluster, and are not undone."""
        driver = self._driver
        asked = Inspect(session=driver.machine.session, request=0, epoch=epoch)
        try:
            found = await self.inspect(asked)
        except SnapshotError as error:
            log.warning("%s: what had been released beyond epoch %d cannot be listed: %s", driver.id, epoch, error)
            return
        silent = any(getattr(sink, "outputs_after", None) is None for sink in driver.sinks)
        if not (found.outputs or found.effects or silent):
            return
        listed = "; ".join(
            f"{each.kind} of {each.agent} to {each.place}: {each.token}" for each in (*found.outputs, *found.effects)
        )
        log.warning("%s: released beyond epoch %d, and not taken back: %s", driver.id, epoch, listed)
        driver.events.tell(ReleasedBeyond(epoch=epoch, outputs=found.outputs, effects=found.effects, notes=found.notes))
