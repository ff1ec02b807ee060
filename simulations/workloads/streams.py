"""Workload `streams`: wallets book, pay and emit the records of a log and of a queue.

The log returns chunks of random lengths, so a second reading differs from the first. One split appears late. Both
brokers fail now and then, and the queue loses acknowledgements. At the end, an operator may restore an old epoch.
`simulations.oracles.delivery.sources` checks it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from cleancut.streams.base import LogSource, QueueSource
from cleancut.streams.records import Batch, Chunk, Cursor, Record, Split
from coordinator.leader.events import RestoreRequested
from participant import Agent, Context, handler, value
from participant.sources import idle_readers
from protocol.offline.reader import EpochReader
from simulations.faults.operators.operator import REASON
from simulations.oracles.delivery.sources import SourceOracle
from simulations.workloads.customers import Customers
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.state_forms import AwaitingForms
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant.sources import SourceHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_QUEUE: Final = "queue"
_COUNTS: Final = {"a": 6, "late": 3, _QUEUE: 4}
_DONE_NS: Final = 60 * SECOND


class Deposit(msgspec.Struct, frozen=True):
    split: str
    number: int


class Wallet(Agent, kind="wallet"):
    booked = value(list[tuple[str, int]], default=[])

    def __init__(self, name: str, oracle: SourceOracle) -> None:
        super().__init__(name)
        self._oracle = oracle

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        await ctx.step(self._pay, deposit, idempotent=True)
        self.booked.append((deposit.split, deposit.number))
        ctx.emit("receipts", [deposit.split, deposit.number])

    @handler
    async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
        for deposit in batch:
            await self.on_deposit(ctx, deposit)

    async def _pay(self, deposit: Deposit, *, token: str) -> None:
        self._oracle.paid(deposit.split, deposit.number, token)


def _route(record: Record) -> tuple[str, Deposit]:
    return f"wallet/{record.offset // 2 % 2}", Deposit(record.split, record.offset)


class _Broker:
    """The records of both sources, each with the time at which it arrives."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.random = stream(cluster.options.seed, "broker")
        self.arrivals = {
            split: sorted(self.random.between(500 * MS, cluster.options.faults_ns) for _ in range(count))
            for split, count in _COUNTS.items()
        }
        self.acknowledged: set[int] = set()

    def records(self, split: str) -> list[Record]:
        count = sum(at <= self.cluster.world.now for at in self.arrivals[split])
        return [Record(None, None, split, offset, offset) for offset in range(count)]

    def may_fail(self, one_in: int) -> None:
        if self.cluster.world.now < self.cluster.options.faults_ns and self.random.chance(1, one_in):
            raise ConnectionError("the simulated broker has failed")


class _Connection:
    """Implements both `Log` and `Queue`."""

    def __init__(self, broker: _Broker, host: SourceHost) -> None:
        self._broker = broker
        self._host = host
        self._received: list[Record] = []

    async def splits(self) -> dict[str, Split]:
        self._broker.may_fail(20)
        ends = {split: len(self._broker.records(split)) - 1 for split in ("a", "late")}
        return {split: Split(Cursor(end, end)) for split, end in ends.items() if end >= 0 or split == "a"}

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        broker = self._broker
        if after is None:
            return Chunk([], Cursor(-1, -1))
        start = after.offset + 1
        await self._host.sleep(broker.random.below(200) / 1000)
        while not (records := broker.records(split)[start : start + min(limit, broker.random.between(1, 4))]):
            await self._host.sleep(0.2 if start < _COUNTS[split] else 3600)
        broker.may_fail(20)
        return Chunk(records, Cursor(records[-1].position, records[-1].offset))

    async def receive(self) -> list[Record]:
        broker = self._broker
        await self._host.sleep(0.3)
        self._received = [record for record in broker.records(_QUEUE) if record.offset not in broker.acknowledged]
        return self._received

    async def acknowledge(self, count: int) -> None:
        self._broker.may_fail(5)
        self._broker.acknowledged.update(record.offset for record in self._received[:count])
        self._received = self._received[count:]

    async def lag(self) -> None:
        return None

    async def close(self) -> None:
        pass


class _SimulatedLog(LogSource):
    def __init__(self, broker: _Broker) -> None:
        super().__init__("log", route=_route, batch=bool(broker.random.chance(1, 2)))
        self._broker = broker

    async def connect(self, host: SourceHost) -> _Connection:
        return _Connection(self._broker, host)


class _SimulatedQueue(QueueSource):
    def __init__(self, broker: _Broker) -> None:
        super().__init__(_QUEUE, route=_route)
        self._broker = broker

    async def connect(self, host: SourceHost) -> _Connection:
        return _Connection(self._broker, host)


class Streams(Customers):
    """The workload: every participant has both sources, and hosts wallets."""

    messages: ClassVar[tuple[type, ...]] = (Deposit,)
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    hosted: ClassVar[tuple[type[Agent], ...]] = (Wallet,)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.shared = True
        self.forms = AwaitingForms()
        self.idle_after = self._random.pick((1.0, 30.0, 30.0, 30.0))
        self._oracle = SourceOracle(_COUNTS, _QUEUE)
        self._checked_incarnation = 0
        broker = _Broker(cluster)
        self.settings["sources"] = [_SimulatedLog(broker), _SimulatedQueue(broker)]

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        readers = {cls.kind: make for cls, make in idle_readers(self.settings["sources"]).items()}
        return Wallet(name, self._oracle) if kind == Wallet.kind else readers[kind](name)

    def held_bytes(self, state: bytes) -> int:
        return 0

    def begin(self, process: ParticipantProcess) -> None:
        """All input comes from the sources."""

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        # The oracles' own reader lacks the agents that are between two hosts.
        self._oracle.check_epoch(EpochReader.open(cluster.store.as_written, reader.manifest.epoch))
        self._checked_incarnation = reader.manifest.incarnation

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._require_all_booked(cluster, 0)
        leader = cluster.log.leader
        epochs = cluster.operator.restorable_epochs()
        if epochs and leader is not None and self._random.chance(1, 3):
            incarnation = cluster.oracles.history.incarnation
            epoch = self._random.pick(epochs[:3])
            cluster.operator.asked_for[epoch] = None
            leader.enter(leader.feed, RestoreRequested(request=REASON, epoch=epoch, reason=REASON))
            self._require_all_booked(cluster, incarnation + 1)

    def _require_all_booked(self, cluster: SimulatedCluster, incarnation: int) -> None:
        def done() -> bool:
            if self._oracle.missing or self._checked_incarnation < max(
                incarnation, cluster.oracles.history.incarnation
            ):
                return False
            hosts = (host for process in cluster.processes.values() for host in process.hosts)
            return cluster.all_members() and not any(host.outputs for host in hosts)

        if not cluster.world.run(cluster.world.now + _DONE_NS, until=done):
            raise LivenessViolation(
                "I122", f"never booked: {self._oracle.missing}; restore: {cluster.answers.get(REASON)}"
            )
        self._oracle.check_effects(self._outside.archive.kept.values())
