"""The brokers of the workload `streams`, and the sources that read them.

The log returns chunks of random lengths, so a second reading differs from the first. It has offsets without a record,
as after a transaction. It deletes its oldest records and single ones, and in some runs numbers the others by counting,
as Redis does. One split appears late.

The queue refuses acknowledgements, and applies some of them out of order. It has a session, which it may lose, and
whose filters a deploy changes. Both brokers fail now and then, and so does a service that `route` uses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from cleancut.streams.base import LogSource, QueueSource
from cleancut.streams.log_driver import LogDriver
from cleancut.streams.records import Chunk, Cursor, Record, RecordsGone, Split
from simulations.faults.streams import is_routine
from simulations.world.event_queue import MS
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.runtime.api.ingress.sources import Sources
    from participant.sources import SourceHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.delivery.sources import SourceOracle

QUEUE: Final = "queue"
COUNTS: Final = {"a": 8, "late": 3, QUEUE: 6}
HELD: Final = "held"
"""A split whose agent waits for longer than the run lasts."""
BACKLOG_BYTES: Final = 3_000
"""The backlog at which the sources pause."""


class Deposit(msgspec.Struct, frozen=True):
    split: str
    number: int


class Hold(msgspec.Struct, frozen=True):
    padding: bytes


class Broker:
    """The records of both sources, each with the time at which it arrives. Record `n` of the log has offset ``2n``."""

    def __init__(self, cluster: SimulatedCluster, oracle: SourceOracle) -> None:
        self._cluster = cluster
        self.oracle = oracle
        self.random = random = stream(cluster.options.seed, "broker")
        self.is_routine = is_routine(cluster.options.seed)
        """Nothing fails, so even the queue's records without a key must count once."""
        self.has_waiting_agent = random.chance(1, 4)
        self.counts_offsets = random.chance(1, 3)
        self._deletes = not self.is_routine and random.chance(2, 3)
        bursts = [random.between(500 * MS, cluster.options.faults_ns) for _ in range(random.pick((3, 12)))]
        self.arrivals = {split: sorted(random.pick(bursts) for _ in range(count)) for split, count in COUNTS.items()}
        self.first = dict.fromkeys(COUNTS, 0)
        """The offset before which retention has deleted everything."""
        self.acknowledged: set[int] = set()
        self.has_session = False
        self.filters_change_at = random.between(1000 * MS, 2 * cluster.options.faults_ns)
        damage = stream(cluster.options.seed, "damaged record")
        if not self.is_routine and damage.chance(1, 3):
            oracle.damaged.add(("a", damage.below(COUNTS["a"])))

    @property
    def now(self) -> int:
        return self._cluster.world.now

    def count(self, split: str) -> int:
        return sum(at <= self.now for at in self.arrivals[split])

    def is_failing(self, one_in: int) -> bool:
        """Draw whether an operation fails. None does after the period of faults, or in a routine run."""
        return not self.is_routine and self.now < self._cluster.options.faults_ns and self.random.chance(1, one_in)

    def may_fail(self, one_in: int) -> None:
        """Raise `ConnectionError` if this operation fails."""
        if self.is_failing(one_in):
            raise ConnectionError("the simulated broker has failed")

    def may_delete(self) -> None:
        """Delete one record of the log, or all up to it."""
        count = self.count("a")
        if not self._deletes or not count:
            return
        number = self.random.below(count)
        self.oracle.deleted.add(("a", number))
        if self.random.chance(1, 2):
            self.oracle.deleted.update(("a", older) for older in range(number))
            self.first["a"] = max(self.first["a"], 2 * number + 1)

    def route(self, record: Record) -> tuple[str, object]:
        if record.split == HELD:
            return "wallet/held", Hold(bytes(BACKLOG_BYTES + 1))
        if self.is_failing(25):
            raise ConnectionRefusedError("the simulated schema registry is down")
        number = int(record.value or b"")
        if (record.split, number) in self.oracle.damaged:
            raise OSError("bad checksum")
        return f"wallet/{number // 2 % 2}", Deposit(record.split, number)


def _cursor(offset: int) -> Cursor:
    return Cursor(offset, offset)


class _Log:
    def __init__(self, broker: Broker, host: SourceHost) -> None:
        self._broker = broker
        self._host = host

    async def splits(self) -> dict[str, Split]:
        broker = self._broker
        broker.may_fail(20)
        ends = {split: self._end(split) for split in ("a", "late") if broker.count(split) or split == "a"}
        if broker.has_waiting_agent:
            ends[HELD] = 0
        return {split: Split(_cursor(end), problem="no leader" * broker.is_failing(20)) for split, end in ends.items()}

    def _end(self, split: str) -> int:
        return 2 * self._broker.count(split) - 1

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        broker = self._broker
        if after is None:
            return Chunk([], _cursor(broker.first.get(split, 0) - 1))
        start = int(after.position) + 1
        if split == HELD:
            await self._host.sleep(3600 * start)
            return Chunk([Record(None, None, split, 0, 0)], _cursor(0))
        await self._host.sleep(broker.random.below(200) / 1000)
        while start > self._end(split):
            await self._host.sleep(0.2 if start < 2 * COUNTS[split] else 3600)
        broker.may_fail(20)
        if broker.is_failing(8):
            broker.may_delete()
        if start < broker.first[split]:
            raise RecordsGone(f"the records before {broker.first[split]} were deleted")
        return self._chunk(split, after, min(self._end(split), start - 1 + min(limit, broker.random.between(1, 8))))

    def _chunk(self, split: str, after: Cursor, last: int) -> Chunk:
        records: list[Record] = []
        for position in range(int(after.position) + 1, last + 1):
            if position % 2 or (split, position // 2) in self._broker.oracle.deleted:
                continue
            offset = after.offset + 1 + len(records) if self._broker.counts_offsets else position
            records.append(Record(None, b"%d" % (position // 2), split, position, offset))
        if self._broker.counts_offsets and records and last < self._end(split):
            return Chunk(records, Cursor(records[-1].position, records[-1].offset))
        return Chunk(records, _cursor(last))

    async def close(self) -> None:
        pass


class _Queue:
    """Implements `Queue` and `Session`."""

    def __init__(self, broker: Broker, host: SourceHost) -> None:
        self._broker = broker
        self._host = host
        self._received: list[Record] = []
        self.filters: Sequence[str] = self._wanted_filters()
        self._has_lost_filters = False
        if broker.has_session and broker.is_failing(3):
            self._has_lost_filters = bool(broker.oracle.filters)
            broker.oracle.filters.clear()
            broker.has_session = False
        self.is_resumed = broker.has_session
        broker.has_session = True

    def _wanted_filters(self) -> list[str]:
        return ["wide" if self._broker.now >= self._broker.filters_change_at else "narrow"]

    async def subscribe(self, filters: Sequence[str], obsolete: Sequence[str]) -> None:
        oracle = self._broker.oracle
        oracle.filters.update(filters)
        self._broker.may_fail(8)
        oracle.filters.difference_update(obsolete)
        is_reported = any(split.risk for split in cast("Sources", self._host).status())
        is_hidden = self._has_lost_filters and not is_reported and self._host.owns(f"source.{QUEUE}/+all")
        oracle.subscribed(self.filters, hides_loss=is_hidden)

    def is_full(self) -> bool:
        return False

    async def receive(self) -> list[Record]:
        broker = self._broker
        await self._host.sleep(0.2)
        if self.filters != self._wanted_filters() and not broker.is_routine:
            raise ConnectionError("a deploy has changed the filters")
        waiting = [number for number in range(broker.count(QUEUE)) if number not in broker.acknowledged]
        self._received = [Record(None, b"%d" % number, QUEUE, number) for number in waiting]
        return self._received

    async def acknowledge(self, count: int) -> None:
        broker = self._broker
        await self._host.sleep(broker.random.below(300) / 1000)
        numbers = [int(record.position) for record in self._received[:count]]
        while numbers:
            broker.may_fail(6)
            broker.acknowledged.add(numbers.pop(broker.random.below(len(numbers))))
        self._received = self._received[count:]

    async def lag(self) -> None:
        return None

    async def close(self) -> None:
        pass


class SimulatedLog(LogSource):
    def __init__(self, broker: Broker) -> None:
        super().__init__("log", route=broker.route, batch=bool(broker.random.chance(1, 2)))
        self._broker = broker

    def driver(self) -> LogDriver:
        driver = LogDriver(self)
        driver.outages.attempts = 3  # a run is shorter than five minutes
        return driver

    async def connect(self, host: SourceHost) -> _Log:
        return _Log(self._broker, host)


class SimulatedQueue(QueueSource):
    def __init__(self, broker: Broker) -> None:
        super().__init__(QUEUE, route=broker.route)
        self._broker = broker

    def token_of(self, record: Record) -> str:
        return "" if self._broker.is_routine else super().token_of(record)

    async def connect(self, host: SourceHost) -> _Queue:
        return _Queue(self._broker, host)
