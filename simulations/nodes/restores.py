# mypy: ignore-errors
"""Restores agents in the first mode: puts the incarnation on the disk, reads the epoch, loads the agents.

It does the same as `participant.runtime.hosting.restorer`, with the product's loader, but without threads. A load happens at one moment, some time
after its order. A store that fails is asked again for a while.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from participant.agents.host import AgentHost
from participant.machine.events import IncarnationPersisted, LocalNotRestored, LocalRestored
from participant.runtime.disk.folder import Life
from participant.runtime.epochs.loader import Beginning, EpochLoader, failure_kind
from participant.snapshots.takeover import Numbers
from protocol.errors import FencedError, RecoveryError, SnapshotError, StoreError
from protocol.ids import Instant, ParticipantId
from protocol.limits import RESTORE_RETRY_NS
from protocol.restore.ancestry import identity_of
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.epochs.loader import Loaded
    from protocol.control.messages import Restore
    from protocol.members import Member
    from simulations.nodes.participant import ParticipantLife

_DISK_NS: Final = 2 * MS
_RETRY_NS: Final = 200 * MS


class _LifeClock:
    """The loader's: a life's own time."""

    def __init__(self, life: ParticipantLife) -> None:
        self._life = life

    def now(self) -> Instant:
        """The participant's time."""
        return Instant(self._life.now)


class Restores:
    """All restores of one process."""

    def __init__(self, life: ParticipantLife) -> None:
        self._life = life
        self._known: dict[str, AgentHost] = {host.id: host for host in life.hosts}
        self._beginnings = dict.fromkeys(self._known, Beginning(life.hosts, life.cut_clock))
        self._fresh = Numbers()
        self._order: Restore | None = None
        """The order that is being carried out."""

    def halt(self) -> None:
        """Stop all turns."""
        self._order = None
        self._life.scheduler.halt()
        self._life.point("restore.halted")

    def persist(self, incarnation: int) -> None:
        """Put the incarnation onto the disk, which survives the process."""
        self._life.later(_DISK_NS, self._persisted, incarnation)

    def _persisted(self, incarnation: int) -> None:
        life = self._life
        try:
            assert life.folder is not None, "lives of this mode have one"
            life.folder.take_over(Life(incarnation, life.ghost.session))
        except FencedError as error:
            life.end(f"fenced: {error}")
            return
        life.ghost.persisted(incarnation)
        life.point("restore.entered")
        if life.alive:
            life.step(IncarnationPersisted(incarnation=incarnation))

    def restore(self, order: Restore) -> None:
        """Load the order's epoch."""
        life = self._life
        self._order = order
        self._fresh = Numbers.of(next((member for member in order.members if member.id == life.name), None))
        life.later(life.cluster.store.delay(), self._load, order, life.now)

    def start(self, member: Member) -> None:
        """Start fresh agents, for a participant that joins."""
        self._fresh = Numbers.of(member)
        self._be_here([self._known[agent] for agent in member.agents])
        ancestry = self._life.machine.ancestry
        for host in self._life.hosts:
            host.descend(host.id if ancestry is None else ancestry.first_name(host.id))
            host.start_fresh(identity_of(ancestry, self._life.cluster.name), self._fresh.number(host.id))

    def _load(self, order: Restore, began: int) -> None:
        life = self._life
        if self._order is not order:
            return  # a newer order has come
        life.point("restore.before_read")
        if not life.alive:
            return
        trouble = life.cluster.store.trouble(life.name, "get", f"epoch {order.epoch}") if order.epoch else None
        try:
            if trouble is not None:
                raise trouble
            loaded = self._loaded(order)
        except StoreError as error:
            if failure_kind(error) == "store" and life.now < began + RESTORE_RETRY_NS:
                life.later(_RETRY_NS, self._load, order, began)
                return
            self._failed(order, error)
        except SnapshotError as error:
            self._failed(order, error)
        else:
            self._be_here(loaded.hosts)
            life.ghost.restored(order, loaded)
            life.point("restore.loaded")
            if life.alive:
                life.step(
                    LocalRestored(
                        incarnation=order.incarnation,
                        state=loaded.state,
                        unrouted=loaded.unrouted,
                        inputs=loaded.input_tokens,
                        took_ns=life.now - began,
                    )
                )

    def _loaded(self, order: Restore) -> Loaded:
        life = self._life
        loader = EpochLoader(
            store=life.cluster.store.reader(),
            keys=life.cluster.keys,
            cluster=life.cluster.name,
            participant=ParticipantId(life.name),
            allow_cloudpickle=False,
            clock=_LifeClock(life),  # type: ignore[arg-type]  # it only asks what time it is
            host_of=self._host_of,
            fresh=self._begin_again,
            run=_at_once,
            sleep=_no_time,
            begin=None,
        )
        steps = loader.load(order)
        try:
            steps.send(None)
        except StopIteration as end:
            loaded: Loaded = end.value
            return loaded
        raise AssertionError("a loader that waits for something")

    def _failed(self, order: Restore, error: SnapshotError) -> None:
        self._life.cluster.probes.hit(f"restore.failed_{failure_kind(error)}")
        self._life.step(LocalNotRestored(incarnation=order.incarnation, kind=failure_kind(error), cause=str(error)))

    def _host_of(self, agent: str) -> AgentHost:
        host = self._known.get(agent)
        if host is not None:
            return host
        life = self._life
        if agent.partition("/")[0] not in {kind.kind for kind in life.takes}:
            raise RecoveryError(f"agent {agent} is placed on {life.name}, which does not know it")
        host = self._known[agent] = AgentHost(life.cluster.workload.take(agent), life.registry, life.cut_clock)
        self._beginnings[agent] = Beginning([host], life.cut_clock)
        return host

    def _begin_again(self, host: AgentHost, now: int) -> None:
        self._beginnings[host.id].load(host, now=now, allowed=None)
        ancestry = None if self._order is None else self._order.ancestry
        identity = identity_of(ancestry, self._life.cluster.name)
        host.start_fresh(identity, self._fresh.number(host.id))

    def _be_here(self, hosts: list[AgentHost]) -> None:
        self._life.hosts[:] = hosts
        self._life.scheduler.set_hosts(hosts)
        self._life.uploads.renew()


async def _at_once(work: Callable[[], Any]) -> Any:  # noqa: ANN401 - whatever it gives
    return work()


async def _no_time(_seconds: float) -> None:
    return None
