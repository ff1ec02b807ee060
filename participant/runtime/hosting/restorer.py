"""Carries out a restore order: halts the agents, writes the incarnation to the disk, and loads the epoch.

The machine decides the order of these steps, and which results come too late (`participant.machine.incarnation`). Each
restore may change which agents are here. So scheduler, epoch writer and output delivery share one list, `hosts`.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Protocol

from participant.agents.host import AgentHost
from participant.agents.shard_notes import ShardNotes
from participant.effects.reach import unnamed
from participant.logs.inputs import digests_with
from participant.machine.events import IncarnationPersisted, LocalNotRestored, LocalRestored
from participant.runtime.base.part import Part
from participant.runtime.disk.folder import Life
from participant.runtime.epochs.loader import Beginning, EpochLoader, failure_kind
from participant.runtime.program import make_agent
from participant.snapshots.takeover import Numbers
from participant.state.encoding.serializers import allow_own_pickle
from protocol.errors import FencedError, RecoveryError, SnapshotError
from protocol.restore.ancestry import identity_of
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from participant.agents.agent import Agent
    from participant.agents.messages import MessageRegistry
    from participant.logs.inputs import TokenPair
    from participant.machine.events import Event
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.disk.folder import LocalFolder
    from participant.runtime.epochs.loader import Loaded
    from participant.runtime.epochs.writer import EpochWriter
    from participant.runtime.outside.input_log import InputLog
    from participant.runtime.outside.output_delivery import OutputDelivery
    from participant.runtime.turn_log.log import Recovered, TurnLog
    from participant.runtime.turns.scheduler import TurnScheduler
    from participant.state.fields import CutClock
    from protocol.control.messages import Restore, Resume
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.ids import ClusterName, ParticipantId
    from protocol.keys import ClusterKeys
    from protocol.members import Member
    from protocol.ports import ObjectStore
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.restore")


class RestoreListener(Protocol):
    """Learns the outcomes. Called on the event loop; must not block."""

    def feed(self, event: Event) -> None:
        """Give the machine an event: a step of a restore is done, or has failed."""
        ...

    def end(self, error: SnapshotError) -> None:
        """End this process, because a newer process of the participant has its folder."""
        ...


class Restorer(Part):
    """Restores of one participant."""

    def __init__(
        self,
        hosts: list[AgentHost],
        *,
        factories: Mapping[str, Callable[[str], Agent]],
        make: Callable[..., AgentHost],
        sleeps: bool,
        placed: Callable[[list[AgentHost], dict[str, AgentSnapshot]], None],
        registry: MessageRegistry,
        cut_clock: CutClock,
        scheduler: TurnScheduler,
        epoch_writer: EpochWriter,
        output_delivery: OutputDelivery,
        input_log: InputLog | None,
        folder: LocalFolder | None,
        turns: TurnLog | None = None,
        covers: Callable[[str], bool],
        came_late: Callable[[], None],
        store: ObjectStore,
        keys: ClusterKeys,
        cluster: ClusterName,
        participant: ParticipantId,
        allow_cloudpickle: bool,
        clock: Clock,
        tasks: TaskSet,
        listener: RestoreListener,
    ) -> None:
        """Set up. The hosts must not have run a turn yet.

        Args:
            hosts: Shared with scheduler, epoch writer and output delivery. It is changed in place.
            factories: Kind -> function that makes an agent from its name, for agents that come from other participants.
            make: See `Program.make`.
            sleeps: See `EpochLoader`.
            placed: See `OnDemand.replace`.
            registry: Message types known here.
            cut_clock: Counts the participant's cuts.
            scheduler: Runs the agents' turns.
            epoch_writer: Writes their part of each epoch.
            output_delivery: Delivers their outputs.
            input_log: Keeps outside input; None: it is not kept.
            turns: The log of turns; None: turns are not logged.
            covers: Whether the effect ledger at hand knows all steps of the one with this name.
            came_late: Lets the effect ledger note that earlier processes may have had another one. Blocks.
            folder: Keeps the incarnation; None: it is not kept.
            store: The cluster's store.
            keys: The cluster's keys.
            cluster: The cluster's name.
            participant: This participant.
            allow_cloudpickle: The participant's setting.
            clock: The participant's clock.
            tasks: Runs background tasks of the participant.
            listener: Gets the outcomes.
        """
        self._hosts = hosts
        self._factories = factories
        self._make = make
        self._placed = placed
        self.notes = ShardNotes()
        """Of the shards that are here."""
        self._registry = registry
        self._cut_clock = cut_clock
        self._scheduler = scheduler
        self._epoch_writer = epoch_writer
        self._output_delivery = output_delivery
        self._input_log = input_log
        self._folder = folder
        self._turns = turns
        self._covers = covers
        self._came_late = came_late
        self._began_here = False
        """Whether the agents began in this process."""
        self._cluster = cluster
        self._identity = identity_of(None, cluster)
        """The cluster's identity, as the last order says."""
        self._participant = participant
        self._clock = clock
        self._tasks = tasks
        self._listener = listener
        self._declared = list(hosts)
        self._known: dict[str, AgentHost] = {host.id: host for host in hosts}
        """All agents that were ever here. If an agent leaves and comes back, its object is used again."""
        self._taken: dict[str, None] = {}
        """Agents that came from other participants."""
        self._beginnings = dict.fromkeys(self._known, Beginning(hosts, cut_clock))
        self._allow_cloudpickle = allow_cloudpickle
        self.loader = EpochLoader(
            store=store,
            keys=keys,
            cluster=cluster,
            participant=participant,
            allow_cloudpickle=allow_cloudpickle,
            clock=clock,
            host_of=self._host_of,
            make=make,
            sleeps=sleeps,
            fresh=self._begin_again,
            covers=covers,
            digests=digests_with(registry),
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
        """See `EpochLoader.state_bytes`."""
        return self.loader.state_bytes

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
            make=partial(self._make, new=True),
            load=self._load,
            start_fresh=AgentHost.start_fresh,
            forget=self.forget,
            covers=self._covers,
            allowed=allow_own_pickle() if self._allow_cloudpickle else None,
            now=self._clock.now,
        )
        if recovered is None:
            if self._turns.disturbed:
                self.forget()
        else:
            self._be_here(recovered.hosts, recovered.shards.asleep)
            self.notes = recovered.shards.notes
            self._output_delivery.check(self._hosts)
            self.input_position, self.input_tokens = recovered.input_position, recovered.input_tokens
            if self._input_log is not None:
                self.input_from = recovered.base.input_from
                # The folder is ours only since this moment. Until then, its former owner may have acknowledged input.
                await self._input_log.taken_over()
        return recovered

    def forget(self) -> None:
        """Return to the agents that the program declares, all of them fresh."""
        self._be_here(self._declared)
        self.notes = ShardNotes()
        self.input_position, self.input_tokens, self.input_from = None, (), None
        for host in self._known.values():
            self._make_again(host, self._clock.now())
            host.turns = 0

    def persist(self, incarnation: int, session: int, *, returns: bool) -> None:
        """Write the incarnation to the disk, then tell the machine.

        Args:
            incarnation: The incarnation that is entered.
            session: The session of this process.
            returns: Earlier processes of this participant may have run agents.
        """
        late = returns and not self._began_here
        self._tasks.spawn(self._persist(Life(incarnation, session), late=late), name=f"enter incarnation {incarnation}")

    def restore(self, order: Restore) -> None:
        """Load the order's epoch, then tell the machine."""
        if self._loading is not None:
            self._loading.cancel()
        name = f"restore incarnation {order.incarnation}"
        self._loading = self._tasks.spawn(self._restore(order), name=name)

    def start(self, member: Member, ancestry: Ancestry | None, *, returns: bool) -> None:
        """Begin with fresh agents, as the topology places them here. For a participant that joins.

        Args:
            member: This participant in the topology.
            ancestry: The incarnation's ancestry.
            returns: An earlier process has run these agents, and no epoch has them.
        """
        self._identity = identity_of(ancestry, self._cluster)
        self._fresh = Numbers.of(member)
        self._began_here = True
        wanted = frozenset(member.agents)
        declared = [host for host in self._declared if host.id in wanted]
        given = [self._host_of(agent) for agent in sorted(wanted.difference(host.id for host in declared))]
        self._be_here([*declared, *given])
        for host in self._hosts:
            host.descend(host.id if ancestry is None else ancestry.first_name(host.id))
            host.start_fresh(self._identity, self._fresh.number(host.id))
            if returns:
                self._note_first_ledger(host)

    async def load_suspended(self, order: Resume) -> Loaded:
        """Load suspended agents, while the others run. Raises as `EpochLoader.load`."""
        loaded = await self.loader.load_suspended(order)
        self._output_delivery.check(loaded.hosts)
        return loaded

    def add(self, hosts: list[AgentHost], *, epoch: int) -> None:
        """These agents of an epoch are here from now on, too."""
        places = {host.id: place for place, host in enumerate(self._declared)}
        self._hosts[:] = sorted((*self._hosts, *hosts), key=lambda host: places.get(host.id, len(places)))
        self._scheduler.add_hosts(hosts)
        self._output_delivery.add_hosts(hosts, epoch=epoch)

    async def _load(self, order: Restore) -> Loaded:
        """Load the agents that an order places here. Those that are not in its epoch begin as the order says."""
        mine = next((member for member in order.members if member.id == self._participant), None)
        self._identity = identity_of(order.ancestry, self._cluster)
        self._fresh = Numbers.of(mine)
        return await self.loader.load(order)

    # --- inside -------------------------------------------------------------------------------------------------------

    async def _persist(self, life: Life, *, late: bool) -> None:
        assert self._folder is not None, "a number without a disk"
        try:
            if late:
                # This must come before the folder is taken over. After that, the folder says that a process has had it.
                await asyncio.to_thread(self._came_late)
            if self._turns is not None:
                await self._turns.wait_begun()
            await asyncio.to_thread(self._folder.take_over, life)
            if self._input_log is not None:
                await self._input_log.taken_over()
        except FencedError as error:
            self._listener.end(error)
        except SnapshotError as error:
            log.warning("incarnation %d is not on the disk: %s", life.incarnation, error)
            self._listener.feed(LocalNotRestored(incarnation=life.incarnation, kind="store", cause=str(error)))
        else:
            fp("restore.entered")
            self._listener.feed(IncarnationPersisted(incarnation=life.incarnation))

    async def _restore(self, order: Restore) -> None:
        began = self._clock.now()
        try:
            loaded = await self._load(order)
            self._output_delivery.check(loaded.hosts)
            if self._input_log is not None:
                await self._input_log.check(epoch=order.epoch, position=loaded.input_position, ancestry=order.ancestry)
            if self._turns is not None:
                await self._turns.wait_idle()
        except SnapshotError as error:
            self._failed(order, failure_kind(error), str(error))
        except Exception as error:  # an agent's own restore() or factory may raise anything
            log.exception("incarnation %d: the part cannot be taken", order.incarnation)
            self._failed(order, failure_kind(error), f"{type(error).__name__}: {error}")
        else:
            self._be_here(loaded.hosts, loaded.asleep)
            self.notes = loaded.notes
            self.input_position = loaded.input_position
            self.input_tokens = loaded.input_tokens
            self.input_from = None
            self._output_delivery.enter(order.incarnation, order.session)
            self._output_delivery.restored(loaded.hosts, epoch=order.epoch)
            fp("restore.loaded")
            took_ns = self._clock.now() - began
            log.info("epoch %d loaded for incarnation %d in %.3f s", order.epoch, order.incarnation, took_ns / 1e9)
            self._listener.feed(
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
        self._listener.feed(LocalNotRestored(incarnation=order.incarnation, kind=kind, cause=cause))

    def _be_here(self, hosts: list[AgentHost], asleep: dict[str, AgentSnapshot] | None = None) -> None:
        self._hosts[:] = hosts
        self._scheduler.set_hosts(hosts)
        self._epoch_writer.renew()
        self._placed(hosts, asleep or {})

    def _host_of(self, agent: str) -> AgentHost:
        """The host of an agent that is placed here. It is made if there is none."""
        known = self._known.get(agent)
        if known is not None:
            return known
        kind = agent.partition("/")[0]
        factory = self._factories.get(kind)
        if factory is None:
            raise RecoveryError(f"agent {agent} is placed on {self._participant}, which knows no agents of kind {kind}")
        host = AgentHost(make_agent(factory, agent), self._registry, self._cut_clock)
        self._known[host.id] = host
        self._taken[host.id] = None
        self._beginnings[host.id] = Beginning([host], self._cut_clock)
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
        begun = unnamed("" if host.id in self._taken else self._participant, 0)
        if not self._covers(begun):
            host.has_done((begun,))
