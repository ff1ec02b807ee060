"""Carries out a restore order: halts the agents, writes the incarnation to the disk, and loads the epoch.

The machine decides the order of these steps, and which results come too late (`participant.machine.incarnation`).
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.hosting.host import AgentHost
from participant.agents.persistence.shard_notes import ShardNotes
from participant.effects.reach import unnamed
from participant.logs.inputs import digests_with
from participant.machine.events import IncarnationPersisted, LocalNotRestored, LocalRestored
from participant.runtime.base.part import Part
from participant.runtime.persistence.disk.folder import Life
from participant.runtime.persistence.epochs.beginning import Beginning
from participant.runtime.persistence.epochs.loader import EpochLoader, failure_kind
from participant.snapshots.filed import Filed
from participant.snapshots.takeover import Numbers
from participant.state.encoding.serializers import allow_own_pickle
from protocol.errors import FencedError, RecoveryError, SnapshotError
from protocol.restore.ancestry import identity_of
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.config import ParticipantConfig
    from participant.logs.inputs import TokenPair
    from participant.machine.events import EnterTopology
    from participant.runtime.api.ingress.input_log import InputLog
    from participant.runtime.cluster.hosting.admission import Admission
    from participant.runtime.cluster.hosting.folder_check import FolderCheck
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.disk.turn_base import Recovered
    from participant.runtime.persistence.epochs.loader import Loaded
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.control.messages import Restore, Resume
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.keys import ClusterKeys
    from protocol.members import Member
    from protocol.ports import ObjectStore
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.restore")


class Restorer(Part):
    """Restores of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        admission: Admission,
        program: Program,
        config: ParticipantConfig,
        sleepers: Sleepers,
        epoch_writer: EpochWriter,
        output_delivery: OutputDelivery,
        input_log: InputLog | None,
        turns: TurnLog | None = None,
        covers: Callable[[str], bool],
        folder_check: FolderCheck | None,
        store: ObjectStore,
        keys: ClusterKeys,
    ) -> None:
        """Set up. The hosts must not have run a turn yet.

        Args:
            core: See `Core`.
            admission: Refuses agents for which the migrations here raise.
            program: Makes the agents that come from other participants.
            config: The participant's settings.
            sleepers: Takes the agents that were loaded asleep.
            epoch_writer: Writes the agents' part of each epoch.
            output_delivery: Delivers their outputs.
            input_log: Keeps outside input; None: it is not kept.
            turns: The log of turns; None: turns are not logged.
            covers: Whether the effect ledger at hand knows all steps of the one with this name.
            folder_check: Deals with a folder that is not the last process's; None: there is no folder.
            store: The cluster's store.
            keys: The cluster's keys.
        """
        self._core = core
        self._admission = admission
        self._program = program
        self._sleepers = sleepers
        self._epoch_writer = epoch_writer
        self._output_delivery = output_delivery
        self._input_log = input_log
        self._turns = turns
        self._covers = covers
        self._folder_check = folder_check
        self._began_here = False
        """Whether the agents began in this process."""
        self._identity = identity_of(None, core.cluster)
        """The cluster's identity, as the last order says."""
        hosts = core.roster.declared
        self._known: dict[str, AgentHost] = {host.id: host for host in hosts}
        """All agents that were ever here. If an agent leaves and comes back, its object is used again."""
        self._taken: dict[str, None] = {}
        """Agents that came from other participants."""
        self.beginning = Beginning.of(hosts, program.cut_clock)
        """Of the agents that the program declares."""
        self._beginnings = dict.fromkeys(self._known, self.beginning)
        self._allow_cloudpickle = config.allow_cloudpickle
        self.loader = EpochLoader(
            store=store,
            keys=keys,
            cluster=config.cluster_name,
            participant=core.id,
            allow_cloudpickle=config.allow_cloudpickle,
            clock=core.clock,
            host_of=self._host_of,
            make=program.make,
            sleeps=config.idle_after is not None,
            new_scratch=sleepers.new_scratch,
            fresh=self._begin_again,
            covers=covers,
            digests=digests_with(program.registry),
        )
        self._loading: asyncio.Task[None] | None = None
        self._fresh = Numbers()
        """From these numbers, the ids of the first messages of fresh agents are derived."""
        self.input_position: int | None = None
        """Position in this participant's input log, as the epoch that was loaded last says."""
        self.input_tokens: Sequence[TokenPair] = ()
        """Outside input with tokens that the agents here have received."""
        self.input_from: int | None = None
        """Position in the input log where this membership began, as a replayed log of turns says; None: no log was
        replayed."""

    @property
    def state_bytes(self) -> int:
        return self.loader.state_bytes

    def entered(self, effect: EnterTopology) -> None:
        del effect
        damaged, self.loader.damaged = self.loader.damaged, []
        self._sleepers.show_damaged(damaged)

    def halt(self) -> None:
        """Give up a restore that is under way."""
        fp("restore.halted")
        if self._loading is not None:
            self._loading.cancel()

    async def recover(self) -> Recovered | None:
        """Bring the agents to where the log of turns ends. None: there is no usable log, and the agents are fresh.

        Raises:
            StoreError: Store or disk do not work.
            FencedError: A newer process of the participant has the folder.
            RecoveryError: The log has outputs for a sink that is not here.
        """
        assert self._turns is not None, "turns are logged"
        recovered = await self._turns.recover(
            self._host_of,
            loader=self.loader,
            make=partial(self._program.make, new=True),
            load=self._load,
            start_fresh=AgentHost.start_fresh,
            covers=self._covers,
            allowed=allow_own_pickle() if self._allow_cloudpickle else None,
            now=self._core.clock.now,
        )
        if recovered is None:
            if self._turns.disturbed:
                self.forget()
        else:
            self._output_delivery.check(recovered.hosts)
            self._be_here(
                recovered.hosts, recovered.shards.notes, recovered.shards.asleep.values(), recovered.shards.filed
            )
            self.input_position, self.input_tokens = recovered.input_position, recovered.input_tokens
            if self._input_log is not None:
                self.input_from = recovered.base.input_from
                # The folder is ours only since this moment. Until then, its former owner may have acknowledged input.
                await self._input_log.taken_over()
        return recovered

    def forget(self) -> None:
        """Return to the agents that the program declares, all of them fresh."""
        self._be_here(self._core.roster.declared, ShardNotes())
        self.input_position, self.input_tokens, self.input_from = None, (), None
        for host in self._known.values():
            self._make_again(host, self._core.clock.now())
            host.turns = 0

    def persist(self, incarnation: int, session: int, *, returns: bool) -> None:
        """Write the incarnation to the disk, then tell the machine.

        Args:
            incarnation: The incarnation that is entered.
            session: The session of this process.
            returns: Earlier processes of this participant may have run agents.
        """
        late = returns and not self._began_here
        self._core.tasks.spawn(
            self._persist(Life(incarnation, session), late=late), name=f"enter incarnation {incarnation}"
        )

    def restore(self, order: Restore) -> None:
        """Load the order's epoch, then tell the machine."""
        if self._loading is not None:
            self._loading.cancel()
        name = f"restore incarnation {order.incarnation}"
        self._loading = self._core.tasks.spawn(self._restore(order), name=name)

    def start(self, member: Member, ancestry: Ancestry | None, *, returns: bool) -> None:
        """Begin with fresh agents, as the topology places them here. For a participant that joins.

        Args:
            member: This participant in the topology.
            ancestry: The incarnation's ancestry.
            returns: An earlier process has run these agents, and no epoch has them.
        """
        self._identity = identity_of(ancestry, self._core.cluster)
        self._fresh = Numbers.of(member)
        self._began_here = True
        wanted = frozenset(member.agents)
        declared = [host for host in self._core.roster.declared if host.id in wanted]
        given = [self._host_of(agent) for agent in sorted(wanted.difference(host.id for host in declared))]
        self._be_here([*declared, *given], self._core.roster.notes)
        for host in self._core.roster.hosts:
            host.descend(host.id if ancestry is None else ancestry.first_name(host.id))
            host.start_fresh(self._identity, self._fresh.number(host.id))
            if returns:
                self._note_first_ledger(host)

    async def load_suspended(self, order: Resume) -> Loaded:
        """Load suspended agents, while the others run. Raises as `EpochLoader.load`."""
        loaded = await self.loader.load_suspended(order)
        self._admission.leave_to_newer_code(loaded)
        await self._admission.demand(order.part.epoch, loaded)
        self._output_delivery.check(loaded.hosts)
        if not order.last_resort:
            self._admission.leave_to_other_hosts(loaded)
        return loaded

    async def _load(self, order: Restore) -> Loaded:
        """Load the agents that an order places here. Those that are not in its epoch begin as the order says."""
        mine = next((member for member in order.members if member.id == self._core.id), None)
        self._identity = identity_of(order.ancestry, self._core.cluster)
        self._fresh = Numbers.of(mine)
        return await self.loader.load(order)

    # --- inside -------------------------------------------------------------------------------------------------------

    async def _persist(self, life: Life, *, late: bool) -> None:
        assert self._input_log is not None, "a number without a disk"
        try:
            if self._folder_check is not None:
                # This must come before the folder is taken over. After that, the folder says that a process has had it.
                await self._folder_check.check(late=late)
            if self._turns is not None:
                await self._turns.wait_begun()
            await self._input_log.taken_over(life)
        except FencedError as error:
            self._core.end(error)
        except SnapshotError as error:
            if self._core.machine.joining:
                # There is no order that could be answered, and no epoch starts until each member has accepted the topology.
                self._core.end(error)
                return
            log.warning("incarnation %d is not on the disk: %s", life.incarnation, error)
            self._core.feed(LocalNotRestored(incarnation=life.incarnation, kind="store", cause=str(error)))
        else:
            fp("restore.entered")
            self._core.feed(IncarnationPersisted(incarnation=life.incarnation))

    async def _restore(self, order: Restore) -> None:
        began = self._core.clock.now()
        try:
            loaded = await self._load(order)
            await self._admission.demand(order.epoch, loaded)
            self._output_delivery.check(loaded.hosts)
            if self._input_log is not None:
                await self._input_log.check(epoch=order.epoch, position=loaded.input_position, ancestry=order.ancestry)
            if self._turns is not None:
                await self._turns.wait_idle()
                if order.note and self._input_log is not None:
                    position = self._input_log.enters_after(order.epoch, loaded.input_position, order.ancestry)
                    await self._turns.note_order(order, position)
        except SnapshotError as error:
            self._failed(order, failure_kind(error), str(error))
        except Exception as error:  # an agent's own restore() or factory may raise anything
            log.exception("incarnation %d: the part cannot be taken", order.incarnation)
            self._failed(order, failure_kind(error), f"{type(error).__name__}: {error}")
        else:
            self._be_here(loaded.hosts, loaded.notes, loaded.asleep.values(), loaded.filed)
            self.input_position = loaded.input_position
            self.input_tokens = loaded.input_tokens
            self.input_from = None
            self._output_delivery.enter(order.incarnation, order.session)
            self._output_delivery.restored(loaded.hosts, epoch=order.epoch)
            fp("restore.loaded")
            took_ns = self._core.clock.now() - began
            log.info("epoch %d loaded for incarnation %d in %.3f s", order.epoch, order.incarnation, took_ns / 1e9)
            self._core.feed(
                LocalRestored(
                    incarnation=order.incarnation,
                    state=loaded.state,
                    unrouted=loaded.unrouted,
                    inputs=loaded.input_tokens,
                    took_ns=took_ns,
                )
            )

    def _failed(self, order: Restore, kind: str, cause: str) -> None:
        log.error("incarnation %d: epoch %d cannot be restored here: %s", order.incarnation, order.epoch, cause)
        self._core.feed(LocalNotRestored(incarnation=order.incarnation, kind=kind, cause=cause))

    def _be_here(
        self,
        hosts: Sequence[AgentHost],
        notes: ShardNotes,
        asleep: Iterable[AgentSnapshot] = (),
        filed: Filed | None = None,
    ) -> None:
        self._core.roster.replace(hosts, notes)
        self._epoch_writer.renew()
        self._sleepers.halt()
        self._sleepers.adopt(asleep, Filed() if filed is None else filed)

    def _host_of(self, agent: str) -> AgentHost:
        """The host of an agent that is placed here. It is made if there is none."""
        known = self._known.get(agent)
        if known is not None:
            return known
        host = self._program.take(agent)
        if host is None:
            kind = agent.partition("/")[0]
            raise RecoveryError(f"agent {agent} is placed on {self._core.id}, which knows no agents of kind {kind}")
        self._known[host.id] = host
        self._taken[host.id] = None
        self._beginnings[host.id] = Beginning.of([host], self._program.cut_clock)
        return host

    def _make_again(self, host: AgentHost, now: int) -> None:
        """Give an agent the state that its ``__init__`` made."""
        allowed = allow_own_pickle() if self._allow_cloudpickle else None
        self._beginnings[host.id].load(host, now=now, allowed=allowed)

    def _begin_again(self, host: AgentHost, now: int) -> None:
        """Let an agent begin that is not in the epoch."""
        self._make_again(host, now)
        host.start_fresh(self._identity, self._fresh.number(host.id))
        self._note_first_ledger(host)

    def _note_first_ledger(self, host: AgentHost) -> None:
        """An agent begins again. Its earlier steps are in doubt unless the effect ledger at hand has them."""
        begun = unnamed("" if host.id in self._taken else self._core.id, 0)
        if not self._covers(begun):
            host.has_done((begun,))
