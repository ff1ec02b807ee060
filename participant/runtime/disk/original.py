"""Tells a participant's folder from a copy of it, by a file that no copying program can reproduce.

A backup that is put back together with the coordinators' data looks like the folder after a crash: nobody is left who
knows of more. But the system sets a file's ctime itself. So the file ``original`` always gets an mtime that is one second
before its ctime. In a copy that keeps mtimes the two are further apart, and in one that does not they are the same.

A snapshot of a whole volume keeps ctimes, too, and is not noticed here. And a folder that was only moved to another disk
is a copy as well. So this only warns.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part
from protocol.system.folder import ORIGINAL_NAME
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from pathlib import Path

    from participant.runtime.base.tasks import TaskSet

log = logging.getLogger("cleancut.participant")

_APART_NS: Final = 1_000_000_000
_SLACK_NS: Final = 100_000_000
"""The clock is read a moment before the file's times are set."""
_ATTEMPTS: Final = 3
_FIELDS: Final = 5


class Original(Part):
    """The file of one folder. Where it cannot be read or written, nothing is said."""

    def __init__(self, folder: Path, tasks: TaskSet) -> None:
        self._path = folder / ORIGINAL_NAME
        self._tasks = tasks

    def begin(self) -> None:
        """Warn if the folder is a copy. From now on it is the original. Blocks."""
        with suppress(OSError):
            written, found = read_small(self._path).split(), self._path.stat()
            if _is_copy(written, found):
                self._warn(found)
        with suppress(OSError):
            self._path.unlink(missing_ok=True)
            self._path.touch(0o600)
            self._path.write_bytes(b" ".join(_described(self._path.stat())))
        self._stamp()

    def committed(self, epoch: int) -> None:
        """See `Part`. With a new mtime the file is put back, too, by a program that skips files which have not changed."""
        self._tasks.spawn(asyncio.to_thread(self._stamp), name=f"note the time of epoch {epoch}")

    def _stamp(self) -> None:
        with suppress(OSError):
            for _ in range(_ATTEMPTS):
                os.utime(self._path, ns=(time.time_ns() - _APART_NS,) * 2)
                if _is_stamped(self._path.stat()):
                    return
        with suppress(OSError):
            self._path.unlink()  # this file system keeps other times, as a server with its own clock does

    def _warn(self, found: os.stat_result) -> None:
        kept_its_time = found.st_ctime_ns - found.st_mtime_ns > _APART_NS
        moment = datetime.fromtimestamp((found.st_mtime_ns + _APART_NS) / 1e9, UTC)
        log.warning(
            "%s is a copy, such as a backup%s. If the original has run since, this process knows nothing of that: steps "
            "that were done there may be done again, also those with a key, outputs may leave again, and input that was "
            "acknowledged there is lost. If the folder was only moved, all is well",
            self._path.parent,
            f", and its last epoch or start was at {moment:%Y-%m-%d %H:%M:%S} UTC" if kept_its_time else "",
        )


def _described(found: os.stat_result) -> list[bytes]:
    return [b"%d" % each for each in (found.st_ino, found.st_mode, found.st_uid, found.st_gid, found.st_nlink)]


def _is_stamped(found: os.stat_result) -> bool:
    return abs(found.st_ctime_ns - found.st_mtime_ns - _APART_NS) <= _SLACK_NS


def _is_copy(written: list[bytes], found: os.stat_result) -> bool:
    if len(written) != _FIELDS or _is_stamped(found):
        return False
    now = _described(found)
    # `chmod`, `chown` and a hard link change the ctime of the very same file.
    return now[0] != written[0] or now == written
