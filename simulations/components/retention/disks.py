"""Crash-consistency checks of the filesystem store and the log, under I/O errors and power loss.

The log has several parts (turns, effects and inputs), each with its own record numbers. A `RecordRun` is a run of one
part's records; with ``anew`` it replaces all earlier ones. Failed checks raise `Violation` with the invariant's id.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from participant.logs.parts import PartName, RecordRun, WriterId
from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.log_files import LogFiles
from protocol.errors import StoreError
from protocol.ids import ClusterName
from protocol.storage.filesystem import FilesystemStore
from simulations.world.storage.log_disk import ProcessDied, SimulatedFiles
from simulations.world.storage.store_disk import SimulatedDisk
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections import Counter

    from simulations.world.prng import Prng

_FAULTS = (errno.EIO, errno.ENOSPC)
_IDENTITY = LogIdentity("sim", "p1")


def publish(random: Prng) -> None:
    """Check I13: throughout a put or repack, a reader sees a complete object or none, even after a power cut."""
    disk = SimulatedDisk()
    key = "packs/aa/one"
    store = FilesystemStore("/store", ClusterName("sim"), system=disk)
    store.check_openable(writable=True)
    allowed: set[bytes | None] = {None}

    def look(call: str) -> int:
        for when, seen in (("", disk), (" and a power cut", disk.image(random))):
            if (found := seen.find(f"sim/{key}")) not in allowed:
                raise Violation("I13", f"before {call}{when}, a reader finds {found!r}")
        return random.pick(_FAULTS) if call in {"write", "sync", "link", "rename"} and random.chance(1, 10) else 0

    disk.trouble = look
    for write, data in ((store.put, b"live and dead chunks"), (store.replace, b"live chunks")):
        allowed.add(data)
        with suppress(StoreError):
            write(key, data)
            allowed.intersection_update({data})
    look("the end")


class _History:
    """A model of the log: the batches written, in order, and which records may be missing."""

    def __init__(self) -> None:
        self.batches: list[dict[PartName, RecordRun]] = []
        self.durable = self.written = 0
        """`durable` batches survive a power loss; `written` batches survive a process crash."""
        self.needed = dict.fromkeys(PartName, 0)
        """Part -> the first record number that was never dropped."""

    def records(self, part: PartName, batches: int | None = None) -> dict[int, bytes]:
        """Return a part's records, by number, after the first `batches` batches."""
        records: dict[int, bytes] = {}
        for run in (batch[part] for batch in self.batches[:batches] if part in batch):
            records = {} if run.resets else records
            records[run.first] = run.data
        return records

    def check(self, backend: LogFiles, invariant: str) -> None:
        """Check that all parts hold the same prefix, including every promised batch. Truncate the model to it."""
        found = {
            part: {
                number: msgspec.msgpack.encode(record)
                for batch in backend.read(part, backend.extent(part).first - 1)
                for number, record in enumerate(msgspec.msgpack.decode(batch.body), batch.first)
            }
            for part in PartName
        }
        for count in range(self.written, len(self.batches) + 1):
            if all(self._matches(part, count, found[part], backend.extent(part).next) for part in PartName):
                del self.batches[count:]
                self.durable = self.written = count
                return
        raise Violation(invariant, f"{self.written} batches were promised, but records are missing or different")

    def _matches(self, part: PartName, count: int, found: dict[int, bytes], end: int) -> bool:
        records = self.records(part, count)
        needed = {number for number in records if number >= self.needed[part]}
        return end == max(records, default=0) + 1 and found.items() <= records.items() and needed <= found.keys()


def log(random: Prng, counts: Counter[str]) -> None:
    """Check that a log returns every acknowledged, undropped record (I17), even after a failed fsync (I18)."""
    files = SimulatedFiles(random)
    files.space.may_wait = True
    files.space.pause_seconds = 0
    history = _History()
    invariant = "I17"
    for session in range(1, 6):
        size = random.pick((500, 2_000, 50_000))
        backend = LogFiles(files, _IDENTITY, segment_bytes=size, input_bytes=random.pick((4_000, 1 << 20)), now=int)
        try:
            backend.begin(WriterId(1, session))
            history.check(backend, invariant)
        except CorruptLog as error:
            raise Violation(invariant, f"nothing has damaged the log, but: {error}") from error
        invariant = "I17"
        files.die_soon(random.between(2, 24))
        with suppress(ProcessDied):
            while True:
                if random.chance(1, 8):
                    files.fail_next_sync = random.pick(_FAULTS)
                    invariant = "I18"
                    counts["failed fsyncs"] += 1
                elif random.chance(1, 8):
                    files.fail_next_append = random.pick(_FAULTS)
                operation = _drop if random.chance(1, 4) else _write
                operation(backend, history, random)
        files.die_at = None
        files.fail_next_sync = 0
        files.fail_next_append = 0
        if invariant == "I18" or random.chance(2, 3):
            history.written = history.durable
            if random.chance(4, 5):
                files.lose_power()


def _write(backend: LogFiles, history: _History, random: Prng) -> None:
    runs = {}
    for part in [part for part in PartName if random.chance(1, 2)]:
        data = msgspec.msgpack.encode(f"{random.below(1 << 30)} " * random.between(1, 60))
        runs[part] = RecordRun(max(history.records(part), default=0) + 1, 1, data, resets=random.chance(1, 12))
    history.batches.append(runs)
    sync = random.chance(2, 3)
    backend.write(runs, sync=sync)
    history.written = len(history.batches)
    history.durable = history.written if sync else history.durable


def _drop(backend: LogFiles, history: _History, random: Prng) -> None:
    part = random.pick(list(PartName))
    before = random.below(backend.extent(part).next + 1)
    history.needed[part] = max(history.needed[part], before)
    with suppress(StoreError):
        backend.drop(part, before)
