"""The folder store and a log, on disks whose calls fail and that lose power. Each function raises `Violation`."""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog
from participant.runtime.disk.durable_log import DurableLog
from participant.runtime.disk.folder import Life
from protocol.errors import StoreError
from protocol.ids import ClusterName
from protocol.storage.filesystem import FilesystemStore
from simulations.storage.log_disk import ProcessDied, SimulatedFiles
from simulations.storage.store_disk import SimulatedDisk
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections import Counter

    from simulations.world.prng import Prng

_FAULTS = (errno.EIO, errno.ENOSPC)
_IDENTITY = LogIdentity("input", "sim", "p1")


def publish(random: Prng) -> None:
    """I13: before each system call of a put and of a repack, a reader finds a whole object or none, also after a power cut."""
    disk, key = SimulatedDisk(), "packs/aa/one"
    store = FilesystemStore("/store", ClusterName("sim"), system=disk)
    store.check_openable(writable=True)
    whole: set[bytes | None] = {None}

    def look(call: str) -> int:
        for when, seen in (("", disk), (" and a power cut", disk.image(random))):
            if (found := seen.find(f"sim/{key}")) not in whole:
                raise Violation("I13", f"before {call}{when}, a reader finds {found!r}")
        return random.pick(_FAULTS) if call in {"write", "sync", "link", "rename"} and random.chance(1, 10) else 0

    disk.trouble = look
    for write, data in ((store.put, b"live and dead chunks"), (store.replace, b"live chunks")):
        whole.add(data)
        with suppress(StoreError):
            write(key, data)
            whole.intersection_update({data})
    look("the end")


def log(random: Prng, counts: Counter[str]) -> None:
    """I17: a log gives back all that it has acknowledged. I18: also if an fsync has failed, and the log has gone on."""
    files = SimulatedFiles(random)
    files.space.may_wait, files.space.pause_seconds = True, 0
    written: list[bytes] = []
    acknowledged, invariant = 0, "I17"
    for session in range(1, 5):
        life = DurableLog(files, _IDENTITY, segment_bytes=random.pick((2_000, 50_000)), now=int)
        try:
            found = [record for batch in life.recover() for record in msgspec.msgpack.decode(batch.body)]
        except CorruptLog as error:
            raise Violation(invariant, f"nothing has damaged the log, but: {error}") from error
        if len(found) < acknowledged or found != written[: len(found)]:
            raise Violation(
                invariant, f"{acknowledged} records were acknowledged, and {len(found)} or others come back"
            )
        written, acknowledged, invariant = found, len(found), "I17"
        life.begin(Life(1, session))
        files.die_soon(random.between(2, 14))
        with suppress(ProcessDied):
            while True:
                written.append(f"{session}.{len(written)} ".encode() * random.between(1, 200))
                life.append(msgspec.msgpack.encode(written[-1]))
                if random.chance(1, 8):
                    files.fail_next_sync, invariant = random.pick(_FAULTS), "I18"
                    counts["failed fsyncs"] += 1
                elif random.chance(1, 8):
                    files.fail_next_append = random.pick(_FAULTS)
                job = life.take()
                assert job is not None
                life.write(job)
                acknowledged = life.durable
        files.die_at, files.fail_next_sync, files.fail_next_append = None, 0, 0
        if random.chance(2, 3):
            files.lose_power()
