"""A cluster of up to a thousand hosts in one process, which counts its messages, bytes and CPU time.

Participants, leader, ledger, encodings and snapshots are the production code. The network and the store are in memory,
and a ledger entry commits at once. Periodic heartbeats are off, because their number depends only on elapsed time.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import AsyncExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.events import TimerFired
from coordinator.runtime.embedded.in_memory import InMemoryCoordinator
from participant import Agent, Context, Participant, handler, value
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from participant.testing.clock import ManualClock
from protocol.control.messages import encode_control
from protocol.ids import Instant
from protocol.keys import ClusterKeys
from protocol.limits import ACK_DELAY_NS, TOPOLOGY_SETTLE_NS
from protocol.shards import SHARDS, is_balanced, shard_of
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from simulations.processes.bench.local import CLUSTER, SECRET

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from coordinator.leader.events import Event
    from protocol.control.messages import FromParticipant

PARTNERS: Final = 3
"""How many of the following hosts each one sends to, unless all send to all."""
_HOUR_NS: Final = 3_600 * 10**9
_POLL_SECONDS: Final = 0.01


class Visit(msgspec.Struct, frozen=True):
    """Counted by its receiver, which then visits these agents."""

    onward: tuple[str, ...] = ()


class Desk(Agent, kind="desk"):
    """Counts its visits, and reports the count to the benchmark."""

    visits = value(int, default=0)
    _report: Callable[[str, int], None]

    @handler
    def on_visit(self, ctx: Context, visit: Visit) -> None:
        """Count the visit, and pass it on."""
        self.visits += 1
        self._report(self.id, self.visits)
        for agent in visit.onward:
            ctx.send(agent, Visit())


class Cost(msgspec.Struct):
    """What an operation took in the whole cluster."""

    messages: int = 0
    """Control messages in both directions, and frames between hosts."""
    control_bytes: int = 0
    frame_bytes: int = 0
    epochs: int = 0
    cpu_seconds: float = 0.0
    leader_seconds: float = 0.0
    """The part of `cpu_seconds` in which the leader handled events."""


class _Coordinator(InMemoryCoordinator):
    """Holds the cost of the current operation, and adds its own time to it."""

    def __init__(self, store: MemoryStore) -> None:
        self.cost = Cost()
        self._is_timing = False
        super().__init__(cluster=CLUSTER, store=store, keys=ClusterKeys.from_secret(SECRET))

    def feed(self, event: Event) -> None:
        if self._is_timing:
            super().feed(event)
            return
        self._is_timing = True
        started = time.thread_time()
        super().feed(event)
        self.cost.leader_seconds += time.thread_time() - started
        self._is_timing = False

    @contextmanager
    def one_topology(self, clock: ManualClock) -> Iterator[None]:
        """Let all hosts that register meanwhile join together, as if they had started at the same instant."""
        members = self.leader._members  # noqa: SLF001 - an embedded coordinator has no setting for this
        members._settle_ns = TOPOLOGY_SETTLE_NS  # noqa: SLF001 - as above
        yield
        members._settle_ns = 0  # noqa: SLF001 - as above
        clock.move_to(clock.now() + TOPOLOGY_SETTLE_NS)
        self.feed(TimerFired())


class _CountedControl(LocalControl):
    _coordinator: _Coordinator  # type: ignore[mutable-override]

    def send(self, message: FromParticipant) -> bool:
        self._count(encode_control(message))
        return super().send(message)

    def _received(self, number: int, data: bytes) -> None:
        self._count(data)
        super()._received(number, data)

    def _count(self, data: bytes) -> None:
        self._coordinator.cost.messages += 1
        self._coordinator.cost.control_bytes += len(data)

    def _beat(self) -> None:
        """Send no periodic heartbeats."""


@cache
def _desks() -> dict[int, str]:
    """Return one agent for each shard."""
    desks: dict[int, str] = {}
    names = (f"desk/{number}" for number in itertools.count())
    while len(desks) < SHARDS:
        name = next(names)
        desks.setdefault(shard_of(name), name)
    return desks


def _host_id(number: int) -> str:
    return f"host-{number:04}"


class WideCluster(AsyncExitStack):
    """Hosts of one kind. Leaving the context stops them.

    Time is virtual, so that the hosts do not run into timeouts while they take turns on one core.

    Args:
        size: The number of hosts that `start` starts.
        all_to_all: Every host sends to all others. Otherwise it declares `PARTNERS` targets.
    """

    def __init__(self, size: int, *, all_to_all: bool) -> None:
        super().__init__()
        self._size = size
        self._all_to_all = all_to_all
        self._clock = ManualClock()
        self._hub = MemoryHub(faults=self._count_frame)
        self._numbers = itertools.count()
        self._turns = 0
        self.store = MemoryStore(CLUSTER)
        self.coordinator = _Coordinator(self.store)
        self.coordinator.clock.now = lambda: Instant(self._clock.now())  # type: ignore[method-assign]
        self.push_async_callback(self.coordinator.close)
        self.hosts: dict[str, Participant] = {}
        self.visits: dict[str, int] = {}
        """Each agent's count after its latest turn."""

    @contextmanager
    def measured(self) -> Iterator[Cost]:
        """Measure the cost of the enclosed operation."""
        state = self.coordinator.ledger.state
        cost = self.coordinator.cost = Cost()
        first_epoch = state.epoch
        started = time.process_time()
        yield cost
        cost.cpu_seconds = time.process_time() - started
        cost.epochs = state.epoch - first_epoch
        self.coordinator.cost = Cost()

    async def start(self) -> None:
        """Start all hosts, and wait until they are members."""
        ensure_format(self.store, CLUSTER)
        with self.coordinator.one_topology(self._clock):
            for _ in range(self._size):
                await self._start_host()
            await self._until(lambda: self.coordinator.ledger.participants.live_count == self._size)
        self.coordinator.configure(deadline_ns=_HOUR_NS)
        await self._until(self._is_settled)

    async def join(self) -> None:
        """Add a host, and wait until it has its share."""
        await self._start_host()
        await self._until(self._is_settled)

    async def leave(self) -> None:
        """Shut the oldest host down, and wait until the others have its shards."""
        leaving = asyncio.create_task(self.hosts.pop(min(self.hosts)).leave(timeout=3_600))
        while not leaving.done():
            await self.acknowledge()
            await asyncio.wait([leaving], timeout=_POLL_SECONDS)
        await leaving
        await self._until(self._is_settled)

    async def epoch(self) -> int:
        """Take an epoch, and return its number."""
        return await self.coordinator.epoch()

    async def roll_back(self, epoch: int) -> None:
        """Restore an epoch, and wait until all hosts run again."""
        await self.coordinator.roll_back(epoch)
        await self._until(self._is_settled)

    async def work(self) -> int:
        """Have an agent of each host visit those of its targets. Return the number of hosts that ran a turn.

        The messages are not acknowledged yet on return, so an epoch that follows needs a marker on each used channel.
        """
        members = [member for member in self.coordinator.ledger.state.topology.members if member.shards]
        desks = {member.id: _desks()[member.shards.numbers("desk")[0]] for member in members}
        expected = self._turns
        self.visits = {}
        for member in members:
            onward = tuple(desks[name] for name in member.targets or desks if name != member.id)
            expected += 1 + len(onward)
            await self.hosts[member.id].ingest(desks[member.id], Visit(onward))
        await self._until(lambda: self._turns >= expected)
        return len(self.visits)

    async def acknowledge(self) -> None:
        """Let the time pass after which all messages are acknowledged."""
        self._clock.move_to(self._clock.now() + ACK_DELAY_NS)
        await self._until(lambda: not self._hub.carrying)

    async def _start_host(self) -> None:
        number = next(self._numbers)
        name = _host_id(number)
        partners = [_host_id((number + step) % self._size) for step in range(1, PARTNERS + 1)]
        host = Participant(
            hosts={Desk: self._create_desk},
            id=name,
            cluster=CLUSTER,
            targets=None if self._all_to_all else partners,
            transport="memory",
            store=self.store,
            secret=SECRET,
            control=_CountedControl(self.coordinator),
            wire=MemoryTransport(name, self._hub),
            clock=self._clock,
        )
        self.hosts[name] = await self.enter_async_context(host)
        self.push_async_callback(host.abort)
        # Each host would take the others' work for a blocked event loop.
        host._running()._loop_watch.stop()  # noqa: SLF001 - no setting turns it off

    def _create_desk(self, name: str) -> Desk:
        desk = Desk(name)
        desk._report = self._visited  # noqa: SLF001 - private, so that it is not saved
        return desk

    def _visited(self, agent: str, visits: int) -> None:
        self._turns += 1
        self.visits[agent] = visits

    def _count_frame(self, _source: str, _target: str, frame: bytes) -> list[tuple[float, bytes]]:
        self.coordinator.cost.messages += 1
        self.coordinator.cost.frame_bytes += len(frame)
        return [(0, frame)]

    def _is_settled(self) -> bool:
        coordinator = self.coordinator
        state = coordinator.ledger.state
        if len(state.topology.members) != len(self.hosts) or state.suspended or coordinator.ledger.epochs.open():
            return False
        return not coordinator.leader.waits_for(coordinator.clock.now()) and is_balanced(state.topology.members)

    async def _until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(60 + self._size):
            while not condition():
                if self.coordinator.failure is not None:
                    raise self.coordinator.failure
                await asyncio.sleep(_POLL_SECONDS)
