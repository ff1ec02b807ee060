"""Warns if a participant's folder is a copy, such as a restored backup.

A marker file records its own file system metadata, which copying does not preserve (`protocol.system.original`).
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import struct
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part
from protocol.system.folder import ORIGINAL_NAME
from protocol.system.original import APART_NS, RESERVED, RESERVED_BYTES, has_reserve, inode_fields, is_copy, is_stamped
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from pathlib import Path

    from participant.runtime.base.tasks import TaskSet

log = logging.getLogger("cleancut.participant")

_ATTEMPTS: Final = 3
_FS_IOC_RESVSP: Final = 0x40305828
"""Linux's ``fallocate(FALLOC_FL_KEEP_SIZE)`` as an ioctl. `os.posix_fallocate` would extend the file."""
_RESERVATION: Final = struct.pack("hhqq24x", 0, os.SEEK_SET, 0, RESERVED_BYTES)
"""Its ``struct space_resv``: type, whence, start, length, and unused fields."""


def _reserve_space(descriptor: int) -> bool:
    """Reserve space beyond the file's end. Returns whether its block count now tells it from a copy."""
    if sys.platform != "linux" or has_reserve(os.fstat(descriptor)):
        return False
    with suppress(OSError):
        fcntl.ioctl(descriptor, _FS_IOC_RESVSP, _RESERVATION)
    return has_reserve(os.fstat(descriptor))


class CopyDetector(Part):
    """Maintains one folder's marker file. I/O errors silently disable the detection."""

    def __init__(self, folder: Path, tasks: TaskSet) -> None:
        self._path = folder / ORIGINAL_NAME
        self._tasks = tasks

    def begin(self) -> None:
        """Warn if the folder is a copy. From now on it is the original. Blocks."""
        with suppress(OSError):
            written = read_small(self._path).split()
            status = self._path.stat()
            if is_copy(written, status):
                self._warn(status)
        with suppress(OSError):
            self._path.unlink(missing_ok=True)
            self._path.touch(0o600)
            with self._path.open("r+b", buffering=0) as marker:
                marker.write(b" ".join(inode_fields(self._path.stat())))
                if _reserve_space(marker.fileno()):
                    marker.write(b" " + RESERVED)
        self._stamp()

    def committed(self, epoch: int) -> None:
        """Update the marker's mtime, so that a restore tool that skips unchanged files overwrites it too."""
        self._tasks.spawn(asyncio.to_thread(self._stamp), name=f"note the time of epoch {epoch}")

    def _stamp(self) -> None:
        with suppress(OSError):
            for _ in range(_ATTEMPTS):
                os.utime(self._path, ns=(time.time_ns() - APART_NS,) * 2)
                if is_stamped(self._path.stat()):
                    return
        with suppress(OSError):
            self._path.unlink()  # Timestamps are unreliable here, as on a file server with its own clock.

    def _warn(self, status: os.stat_result) -> None:
        kept_its_time = status.st_ctime_ns - status.st_mtime_ns > APART_NS
        moment = datetime.fromtimestamp((status.st_mtime_ns + APART_NS) / 1e9, UTC)
        log.warning(
            "%s is a copy, such as a backup%s. If the original has run since, this process knows nothing of that: "
            "steps that were done there may be done again, even those with a key, outputs may be resent, and input "
            "that was acknowledged there is lost. If the folder was only moved, ignore this",
            self._path.parent,
            f", and its last epoch or start was at {moment:%Y-%m-%d %H:%M:%S} UTC" if kept_its_time else "",
        )
