"""Executes a restore command: persists the new incarnation (the cluster's generation) and loads the epoch.

The state machine sequences these actions and discards stale results (`participant.machine.incarnation`). This module
also installs fresh agents, and agents recovered from the turn log.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.admission.backlog import Backlog
from participant.agents.hosting.host import AgentHost
from participant.agents.persistence.shard_notes import ShardNotes
from participant.effects.coverage import unnamed
from participant.logs.inputs import digests_with
from participant.machine.events import EnterTopology, IncarnationPersisted, LocalNotRestored, LocalRestored
from participant.runtime.base.part import Part
from participant.runtime.persistence.disk.folder import WriterId
from participant.runtime.persistence.epochs.initial_state import InitialState
from participant.runtime.persistence.epochs.loader import EpochLoader, Loaded, failure_kind
from participant.snapshots.filed import SleeperIndex
from participant.snapshots.takeover import Numbers
from participant.state.encoding.serializers import allow_own_pickle
from protocol.control.messages import PackDamage, Restore, Resume
from protocol.epochs.digests import PACKS_PREFIX
from protocol.errors import FencedError, ObjectCorrupt, ObjectMissing, RecoveryError, SnapshotError
from protocol.restore.ancestry import Ancestry, identity_of
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.config import ParticipantConfig
    from participant.runtime.api.ingress.input_log import InputLog
    from participant.runtime.cluster.hosting.admission import Admission
    from participant.runtime.cluster.hosting.folder_check import FolderCheck
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.disk.turn_base import Recovered
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.keys import ClusterKeys
    from protocol.members import Member
    from protocol.ports import ObjectStore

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
            turns: The turn log, or None if turns are not logged.
            covers: Whether the current effect ledger contains all steps of the named one.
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
        """The cluster's identity, from the latest command."""
        hosts = core.roster.declared
        self._known: dict[str, AgentHost] = {host.id: host for host in hosts}
        """All agents that were ever here. If an agent leaves and comes back, its object is used again."""
        self._taken: dict[str, None] = {}
        """Agents that came from other participants."""
        self.beginning = InitialState.of(hosts, program.cut_clock)
        """The initial state of the agents that the program declares."""
        self._initial_states = dict.fromkeys(self._known, self.beginning)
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
            fresh=self._start_fresh,
            covers=covers,
            limits=epoch_writer.capturer.limits,
            wall_seconds=epoch_writer.wall_seconds,
            digests=digests_with(program.registry),
        )
        self._loading: asyncio.Task[None] | None = None
        self._fresh = Numbers()
        """The seeds for the ids of fresh agents' first messages."""
        self.input_position: int | None = None
        """Position in this participant's input log, as the epoch that was loaded last says."""
        self.input_from: int | None = None
        """The input log position at which this membership started, or None if no turn log was replayed."""

    @property
    def state_bytes(self) -> int:
        return self.loader.state_bytes

    def entered(self, effect: EnterTopology) -> None:
        del effect
        damaged = self.loader.damaged
        self.loader.damaged = []
        self._sleepers.show_damaged(damaged)

    def halt(self) -> None:
        """Give up a restore that is in progress."""
        fp("restore.halted")
        if self._loading is not None:
            self._loading.cancel()

    async def recover(self) -> Recovered | None:
        """Replay the turn log. Returns None, and leaves the agents fresh, if there is no usable log.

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
            if self._turns.agents_modified:
                self.forget()
        else:
            self._output_delivery.check(recovered.hosts)
            self._install(
                recovered.hosts,
                recovered.shards.notes,
                recovered.shards.asleep.values(),
                recovered.shards.filed,
                recovered.shards.backlog,
            )
            self.input_position = recovered.input_position
            if self._input_log is not None:
                self.input_from = recovered.base.input_from
                # The previous owner was fenced only just now, and may have acknowledged more input until then.
                await self._input_log.take_over()
        return recovered

    def forget(self) -> None:
        """Return to the agents that the program declares, all of them fresh."""
        self._install(self._core.roster.declared, ShardNotes())
        self.input_position = None
        self.input_from = None
        for host in self._known.values():
            self._reset_state(host, self._core.clock.now())
            host.turns = 0

    def persist(self, incarnation: int, session: int, *, returns: bool) -> None:
        """Make the incarnation durable, then notify the state machine.

        Args:
            incarnation: The incarnation that is entered.
            session: The session of this process.
            returns: Earlier processes of this participant may have run agents.
        """
        late = returns and not self._began_here
        self._core.tasks.spawn(
            self._persist(WriterId(incarnation, session), late=late), name=f"enter incarnation {incarnation}"
        )

    def restore(self, command: Restore) -> None:
        """Load the command's epoch in the background, then notify the state machine."""
        if self._loading is not None:
            self._loading.cancel()
        name = f"restore incarnation {command.incarnation}"
        self._loading = self._core.tasks.spawn(self._restore(command), name=name)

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
        self._install([*declared, *given], self._core.roster.notes)
        for host in self._core.roster.hosts:
            host.set_lineage(host.id if ancestry is None else ancestry.first_name(host.id))
            host.start_fresh(self._identity, self._fresh.number(host.id))
            if returns:
                self._note_first_ledger(host)

    async def load_suspended(self, command: Resume) -> Loaded:
        """Load suspended agents, while the others run. Raises as `EpochLoader.load`."""
        loaded = await self.loader.load_suspended(command)
        self._admission.leave_to_newer_code(loaded)
        await self._admission.require_compatible(command.part.epoch, loaded)
        self._output_delivery.check(loaded.hosts)
        if not command.last_resort:
            self._admission.leave_to_other_hosts(loaded)
        return loaded

    async def _load(self, command: Restore) -> Loaded:
        """Load the agents that a command assigns here. Those that are not in its epoch start fresh."""
        mine = next((member for member in command.members if member.id == self._core.id), None)
        self._identity = identity_of(command.ancestry, self._core.cluster)
        self._fresh = Numbers.of(mine)
        return await self.loader.load(command)

    # --- inside -------------------------------------------------------------------------------------------------------

    async def _persist(self, writer_id: WriterId, *, late: bool) -> None:
        assert self._input_log is not None, "an incarnation is persisted only with local storage"
        try:
            if self._folder_check is not None:
                # This must come before the folder is taken over. After that, the folder says that a process has had it.
                await self._folder_check.check(late=late)
            if self._turns is not None:
                await self._turns.wait_begun()
            await self._input_log.take_over(writer_id)
        except FencedError as error:
            self._core.end(error)
        except SnapshotError as error:
            if self._core.machine.joining:
                # There is no command to fail, and no epoch can start until every member accepts the topology.
                self._core.end(error)
                return
            log.warning("could not persist incarnation %d: %s", writer_id.incarnation, error)
            self._core.feed(LocalNotRestored(incarnation=writer_id.incarnation, kind="store", cause=str(error)))
        else:
            fp("restore.entered")
            self._core.feed(IncarnationPersisted(incarnation=writer_id.incarnation))

    def _may_be_begun_by_another(self, command: Restore) -> bool:
        """Whether a recovery worker or the next process would write the log's base, if this process died first."""
        check = self._folder_check
        return bool(command.note) or (len(command.members) > 1 and check is not None and check.processes is not None)

    async def _restore(self, command: Restore) -> None:
        began = self._core.clock.now()
        try:
            loaded = await self._load(command)
            await self._admission.require_compatible(command.epoch, loaded)
            self._output_delivery.check(loaded.hosts)
            if self._input_log is not None:
                await self._input_log.check(
                    epoch=command.epoch, position=loaded.input_position, ancestry=command.ancestry
                )
            if self._turns is not None:
                await self._turns.wait_idle()
                if self._may_be_begun_by_another(command) and self._input_log is not None:
                    position = self._input_log.replay_position(command.epoch, loaded.input_position, command.ancestry)
                    await self._turns.save_restore_command(command, position)
        except SnapshotError as error:
            self._failed(command, error, str(error))
        except Exception as error:  # an agent's own restore() or factory may raise anything
            log.exception("incarnation %d: could not load the local snapshot", command.incarnation)
            self._failed(command, error, f"{type(error).__name__}: {error}")
        else:
            self._install(loaded.hosts, loaded.notes, loaded.asleep.values(), loaded.filed, loaded.backlog)
            self.input_position = loaded.input_position
            self.input_from = None
            self._output_delivery.enter(command.incarnation, command.session)
            self._output_delivery.restored(loaded.hosts, epoch=command.epoch)
            fp("restore.loaded")
            took_ns = self._core.clock.now() - began
            log.info("epoch %d loaded for incarnation %d in %.3f s", command.epoch, command.incarnation, took_ns / 1e9)
            self._core.feed(
                LocalRestored(
                    incarnation=command.incarnation,
                    state=loaded.state,
                    unrouted=loaded.unrouted,
                    inputs=loaded.keys,
                    took_ns=took_ns,
                )
            )

    def _failed(self, command: Restore, error: Exception, cause: str) -> None:
        log.error("incarnation %d: epoch %d cannot be restored here: %s", command.incarnation, command.epoch, cause)
        kind = failure_kind(error)
        damage = None
        if isinstance(error, ObjectCorrupt | ObjectMissing) and error.key.startswith(PACKS_PREFIX):
            damage = PackDamage(error.fallback_epoch if isinstance(error, ObjectCorrupt) else 0)
        self._core.feed(LocalNotRestored(incarnation=command.incarnation, kind=kind, cause=cause, damage=damage))

    def _install(
        self,
        hosts: Sequence[AgentHost],
        notes: ShardNotes,
        asleep: Iterable[AgentSnapshot] = (),
        filed: SleeperIndex | None = None,
        backlog: Backlog | None = None,
    ) -> None:
        self._core.roster.replace(hosts, notes)
        self._core.roster.backlog.clear()
        self._epoch_writer.renew()
        self._sleepers.halt()
        self._sleepers.adopt(asleep, SleeperIndex() if filed is None else filed, backlog)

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
        self._initial_states[host.id] = InitialState.of([host], self._program.cut_clock)
        return host

    def _reset_state(self, host: AgentHost, now: int) -> None:
        """Give an agent the state that its ``__init__`` made."""
        allowed = allow_own_pickle() if self._allow_cloudpickle else None
        self._initial_states[host.id].load(host, now=now, allowed=allowed)

    def _start_fresh(self, host: AgentHost, now: int) -> None:
        """Start an agent fresh, because it is not in the epoch."""
        self._reset_state(host, now)
        host.start_fresh(self._identity, self._fresh.number(host.id))
        self._note_first_ledger(host)

    def _note_first_ledger(self, host: AgentHost) -> None:
        """Put a restarted agent's earlier steps in doubt, unless the current effect ledger contains them."""
        begun = unnamed("" if host.id in self._taken else self._core.id, 0)
        if not self._covers(begun):
            host.add_unreachable_ledgers((begun,))
