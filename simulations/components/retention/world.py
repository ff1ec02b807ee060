"""Simulates epochs, rollbacks, operator actions and faults around the real ledger and garbage collector.

Each activity is a generator that yields how long to wait, in virtual nanoseconds. A `Writer` plays a participant, and
a `Part` is its share of one epoch. The oracle checks every commit and deletion.
"""

from __future__ import annotations

import heapq
from collections import Counter
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.leader.collector import Pace
from coordinator.leader.events import CollectRequested
from coordinator.ledger import Ledger, commands, encode_command, parse_result
from coordinator.policy import PolicySettings
from coordinator.retention import Retention
from protocol.epochs.digests import digest, manifest_key, snapshot_key
from protocol.epochs.documents import encode_manifest
from protocol.epochs.manifest import Manifest, ManifestMember
from protocol.epochs.outlines import member_table, sign_outline
from protocol.epochs.packs import ChunkReader
from protocol.errors import StoreError
from protocol.keys import ClusterKeys
from simulations.components.retention.bucket import Bucket
from simulations.components.retention.leaders import LeaderProcess
from simulations.components.retention.oracle import HOUR, RetentionOracle
from simulations.components.retention.writers import Writer
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from coordinator.ledger import Command, EpochRecord, Result
    from simulations.components.retention.writers import Part

_KEYS = ClusterKeys.from_secret(bytes(range(32)))
_LATE = 12
"""The maximum delay of a late request or a paused leader, in epoch intervals."""


class StorageWorld:
    """One run of the retention simulation.

    Args:
        seed: Determines the configuration and all faults.
        soak_interval: For a long run with the default rules and rare faults: nanoseconds between epochs.
    """

    def __init__(self, seed: int, *, soak_interval: int = 0) -> None:
        random = self._random = stream(seed, "storage world")
        self._soaks = bool(soak_interval)
        interval = self.interval = soak_interval or random.pick((HOUR // 4, 5 * HOUR))
        self.pace = Pace(
            epochs=8 if self._soaks else random.pick((1, 2, 3)),
            pause_ns=interval // 10,
            retry_ns=interval if self._soaks else 2 * interval,
            period_ns=interval * (60 if self._soaks else 8),
        )
        self._request_ns = interval // (2000 if self._soaks else random.pick((40, 200)))
        self.now = 0
        self.counts: Counter[str] = Counter()
        self.answers: dict[str, Result] = {}
        self._queue: list[tuple[int, int, Callable[[], object]]] = []
        self._numbers = count(1)
        self._faulty = True
        self._late_until = 0
        self.ledger = Ledger("sim")
        self.bucket = Bucket(random, lambda request: self.after(self._late(), request), self._changed)
        self.bucket.faults = 1 if self._soaks else random.pick((0, 5, 30))
        self._reader = ChunkReader(self.bucket.true)
        """Caches pack indexes for the entire run, so that repacking can make them stale."""
        self.oracle = RetentionOracle(self.ledger, self.bucket.objects)
        self.leader = LeaderProcess(self)
        self.apply(commands.IdentifyCommand(identity="0" * 32))
        self.apply(commands.ConfigureCommand(policy=PolicySettings(max_concurrent=random.pick((1, 3)))))
        self._layered_from = 0 if self._soaks else random.pick((0, 0, 0, 8))
        """Earlier epochs have format 1, as before an upgrade."""
        # Six writers need a member table.
        self._writers = [
            Writer(name, self.apply(commands.RegisterCommand(participant=name, boot_id=name))["session"], random)
            for name in ("p1", "p2", "p3", "p4", "p5", "p6")[: 2 if self._soaks else random.pick((1, 1, 1, 1, 2, 2, 6))]
        ]
        self.apply(commands.TopologyCommand(version=1))
        self._new_rules()

    # --- time ---------------------------------------------------------------------------------------------------------

    def after(self, delay: int, action: Callable[[], object]) -> None:
        """Schedule an action after `delay` ns."""
        heapq.heappush(self._queue, (self.now + delay, next(self._numbers), action))

    def spawn(self, process: Iterator[int]) -> None:
        """Run a generator to its next wait, and schedule its continuation."""
        delay = next(process, None)
        if delay is not None:
            self.after(delay, partial(self.spawn, process))

    def delay(self) -> int:
        """How long a request takes."""
        return 1 + self._random.below(self._request_ns if self._faulty else 1000)

    def _late(self) -> int:
        delay = self._random.below(_LATE * self.interval)
        self._late_until = max(self._late_until, self.now + delay)
        return delay

    def _wait(self, ns: int) -> None:
        end = self.now + ns
        while self._queue and self._queue[0][0] <= end:
            self.now, _, action = heapq.heappop(self._queue)
            action()
        self.now = end

    def apply(self, command: Command, *, term: int = 0) -> Result:
        """Put a command of the present leader into the log."""
        number = next(self._numbers)
        command = replace(command, id=("world", number), done=number - 1, term=term or self.ledger.state.term)
        return parse_result(self.ledger.apply(encode_command(command, at=self.now)))

    def _changed(self, key: str) -> None:
        self.counts["repacks" if key in self.bucket.objects else "deletes"] += 1
        self.oracle.changed(key)

    # --- phases -------------------------------------------------------------------------------------------------------

    def run(self, intervals: int) -> None:
        """Start an epoch in each interval."""
        for _ in range(intervals):
            self.spawn(self._epoch())
            if self._faulty and self._random.chance(1, 100 if self._soaks else 2):
                faults = (self._new_leader, self._roll_back, self._pin, self._new_rules, self._fill)
                self.after(self._random.below(self.interval), self._random.pick(faults))
            self._wait(self.interval)

    def finish(self) -> None:
        """End all faults, and check that garbage is collected, on request or automatically, even in a full store."""
        self._faulty = False
        self.bucket.faults = 0
        self._wait(max(0, self._late_until - self.now) + 2 * self.interval)
        self.run(2)
        if self._random.chance(1, 4):
            self.spawn(self._epoch(fills=True))
            self.apply(commands.RetainCommand(rules=Retention(keep_last=2, keep_hourly=0, keep_daily=0)))
            self._wait(self.pace.period_ns + self.interval)
            self.oracle.check_epoch_count(0)
            self.bucket.full = False
            self._wait(self.interval)
        if self._random.chance(1, 2):
            self._wait(self.pace.period_ns + self.interval)
        else:
            self._collect_by_hand()
        self.oracle.check_no_garbage()
        epoch = self._random.pick(list(self.oracle.parts))
        if not self.oracle.reads_right(epoch, self.bucket.true):
            raise Violation("I14", f"epoch {epoch} is kept, and cannot be read")
        for _ in range(3):
            spoiled = self.bucket.corrupted(self._random.pick(sorted(self.oracle.keys[epoch])))
            self.counts["damage noticed"] += not self.oracle.reads_right(epoch, spoiled)

    def _collect_by_hand(self) -> None:
        self._wait(self.interval // 7)  # no round begins or runs at such a moment
        before = dict(self.bucket.objects)
        for request in ("dry", "real"):
            self.leader.collector.requested(CollectRequested(request=request, dry_run=request == "dry"))
        self.leader.step()
        self._wait(self.interval // 20)
        if "real" not in self.answers:
            raise LivenessViolation("L9", "a request for a collection gets no answer")
        predicted = self.answers["dry"]
        after = self.bucket.objects
        freed = {key: lost for key, data in before.items() if (lost := len(data) - len(after.get(key, b"")))}
        if freed != predicted["objects"] | predicted["repacked"]:
            raise Violation("I15", f"the dry run predicted {predicted}, but the collection freed {freed}")

    # --- epochs -------------------------------------------------------------------------------------------------------

    def _epoch(self, *, fills: bool = False) -> Iterator[int]:
        state = self.ledger.state
        started = self.apply(commands.StartCommand(topology=state.topology.version, reason="", deadline_ns=1))
        if not started["ok"]:
            return
        record = state.epochs[started["epoch"]]
        layered = record.epoch >= self._layered_from
        idle = self._random.chance(1, 5)
        cuts = [writer.cut(record.epoch, layered=layered, idle=idle) for writer in self._writers]
        self.counts["repeated snapshots"] += sum(not objects for _, objects in cuts)
        self.counts["snapshots on layers"] += sum(len(part.objects) > 1 for part, _ in cuts)
        parts = [part for part, _ in cuts]
        if (yield from self._upload({key: data for _, objects in cuts for key, data in objects.items()})):
            self.bucket.full |= fills
            yield from self._commit(record, parts)
        else:
            self.apply(commands.AbortCommand(epoch=record.epoch, phase="upload", cause=""))
        self.counts[f"epochs {record.state}"] += 1
        for writer, part in zip(self._writers, parts, strict=True):
            notified = not self._faulty or self._random.chance(2, 3)
            writer.ended(record.epoch, part if record.kept and notified else None)
            self.leader.collector.bases[writer.session] = writer.base
        self.leader.step()

    def _upload(self, objects: dict[str, bytes]) -> Generator[int, None, bool]:
        for key, data in objects.items():
            slow = self._faulty and self._random.chance(1, 200 if self._soaks else 10 * len(self._writers))
            yield self._late() // 6 if slow else 5 * self.delay()
            try:
                self.bucket.put(key, data)
            except StoreError:
                return False
        return True

    def _commit(self, record: EpochRecord, parts: list[Part]) -> Iterator[int]:
        epoch = record.epoch
        incarnation = record.incarnation
        rows = tuple(
            ManifestMember(participant=writer.name, session=writer.session, snapshot=part.snapshot, agents=())
            for writer, part in zip(self._writers, parts, strict=True)
        )
        reports = tuple(
            commands.Report(
                epoch=epoch,
                participant=row.participant,
                session=row.session,
                incarnation=incarnation,
                snapshot=row.snapshot,
                base=writer.base,
            )
            for writer, row in zip(self._writers, rows, strict=True)
        )
        self.apply(commands.ReportsCommand(reports=reports))
        while record.open and self.ledger.epochs.open()[0] is not record:
            yield self.interval // 3
        manifest = Manifest(
            cluster="sim",
            epoch=epoch,
            incarnation=incarnation,
            topology=1,
            started_at=record.started_at,
            members=rows,
            channels=(),
            packs=(),
            merkle_root=digest(b""),
        )
        layered = epoch >= self._layered_from
        previous = self.ledger.state.sealed_manifest
        data = sign_outline(manifest, _KEYS) if layered else encode_manifest(manifest)
        own = {snapshot_key(digest(table)): table} if layered and (table := member_table(rows)) else {}
        self.counts["member tables"] += len(own)
        own[manifest_key(epoch)] = data
        if self.apply(commands.SealCommand(epoch=epoch, manifest=digest(data), previous=previous))["ok"]:
            while not (yield from self._upload(own)):
                self.leader.step()
                yield self.interval // 3
            self.apply(commands.CommitCommand(epoch=epoch, manifest=digest(data)))
            self.oracle.committed(epoch, parts, own)
            self._reader.pack(parts[0].refs[-1].pack)

    # --- faults and the operator --------------------------------------------------------------------------------------

    def maybe_depose(self, leader: LeaderProcess) -> None:
        """Randomly replace a leader that is about to modify the store, which is the worst moment to lose it."""
        if self._faulty and leader is self.leader and self._random.chance(1, 200 if self._soaks else 8):
            self.after(self.delay(), self._new_leader)

    def _new_leader(self) -> None:
        if self._random.chance(1, 3):
            self.leader.alive = False
        else:
            self.leader.sleep(self.now + self._late())
        self.counts["leaders"] += 1
        self.leader = LeaderProcess(self)
        self.leader.step()

    def _some_epoch(self) -> int:
        return max(1, self.ledger.state.epoch - self._random.below(7))

    def _roll_back(self) -> None:
        state = self.ledger.state
        epoch = self._some_epoch()
        command = commands.RollbackCommand(
            incarnation=state.incarnation + 1, epoch=epoch, membership=state.membership, cause="", automatic=False
        )
        if self.apply(command)["ok"]:
            self.counts["rollbacks"] += 1
            self.oracle.check_intact(epoch, "I14")
            self.spawn(self._restore(epoch, state.incarnation))
            self.leader.step()

    def _restore(self, epoch: int, incarnation: int) -> Iterator[int]:
        parts = self.oracle.parts[epoch]
        for writer, part in zip(self._writers, parts, strict=True):
            writer.restore(epoch, part)
        for ref in reversed([ref for part in parts for ref in part.refs]):
            yield 10 * self.delay()
            if self.ledger.state.incarnation != incarnation:
                return
            try:
                self._reader.read(ref)
            except StoreError as error:
                raise Violation("I14", f"the restore of epoch {epoch} fails: {error}") from error
        notes = (
            commands.RestoredNote(participant=writer.name, session=writer.session, state=digest(b""))
            for writer in self._writers
        )
        self.apply(commands.RestoredCommand(incarnation=incarnation, restored=tuple(notes)))

    def _pin(self) -> None:
        epoch = self._some_epoch()
        self.apply(commands.UnpinCommand(name="kept"))
        if self.apply(commands.PinCommand(epoch=epoch, name="kept"))["ok"]:
            self.oracle.check_intact(epoch, "I14")

    def _new_rules(self) -> None:
        pick = self._random.pick
        rules = Retention(
            keep_last=pick((0, 2, 3)),
            keep_hourly=pick((0, 0, 3)),
            keep_daily=pick((0, 0, 2)),
            keep_within_ms=pick((0, 0, 4 * self.interval // 1_000_000)),
        )
        if not self._soaks:
            self.apply(commands.RetainCommand(rules=rules))
            self.leader.collector.collect_soon()
            self.leader.step()

    def _fill(self) -> None:
        self.bucket.full = True
        self.after(self._late() // 4, partial(setattr, self.bucket, "full", False))  # noqa: FBT003 - a value
