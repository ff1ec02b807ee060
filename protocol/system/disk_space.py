"""Lets writes to a process's own files wait while the disk is full or fails. To their callers, it is only a slow disk.

`DiskSpace.call` repeats one system call that has done nothing if it fails: open, write, mkdir, link or rename. An fsync is never
repeated: the kernel may have dropped the pages, and the next one would "succeed" (I18). So `DiskSpace.anew` repeats a whole write,
from memory and into a new file.
"""

from __future__ import annotations

import errno
import logging
import os
import time  # noqa: TID251 - it sleeps, and only drivers use it
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from protocol.errors import SnapshotError, StoreError
from protocol.limits import FULL_DISK_RETRY_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

log = logging.getLogger("cleancut.disk")

T = TypeVar("T")

WAY_OUT: Final = "free some space or inodes there, or mend the disk; it then goes on by itself"
SERVER_AWAY: Final = "EHOSTDOWN"
"""The `StoreError.errno_name` of a database that may come back."""
SERVER_OLDER: Final = "ESTALE"
"""That of one that has come back without commits that it had confirmed."""
_FULL: Final = frozenset({"ENOSPC", "EDQUOT"})
_MAY_PASS: Final = _FULL | {"EIO", "EROFS", "EACCES"}
_START_RETRY_SECONDS: Final = 1.0


class DiskSpace:
    """The writes of one participant or coordinator. Any thread may use it.

    Args:
        before_retry: Called by the thread that waits, right before each further attempt.
    """

    def __init__(self, before_retry: Callable[[], None] = lambda: None) -> None:
        self.may_wait = False
        """False: a fault is an error, also for writes that wait already. So no end hangs."""
        self.given_up: Callable[[], bool] | None = None
        """Ends a wait in the same way."""
        self.pause_seconds = FULL_DISK_RETRY_SECONDS
        self._before_retry = before_retry
        self._waiting: dict[object, str] = {}

    @property
    def lacking(self) -> str:
        """Why a write waits now; "": none does."""
        return next(iter(self._waiting.copy().values()), "") if self._waiting else ""

    def call(self, folder: Path, system_call: Callable[[], T]) -> T:
        """Make a system call that needs room in this folder. Blocks, and raises `OSError`."""
        return self._repeat(folder, system_call, _FULL)

    def anew(self, folder: Path | str, attempt: Callable[[], T]) -> T:
        """Make attempts until the disk works. None may rely on what a failed one wrote. Blocks, and raises as the attempt does."""
        return self._repeat(folder, attempt, _MAY_PASS)

    def write(self, folder: Path, descriptor: int, data: bytes, at: int | None = None) -> None:
        """Write all of `data`, at this offset if there is one. After a wait it goes on with the first byte that the file has not taken."""
        done = 0
        while done < len(data):
            rest = memoryview(data)[done:] if done else data
            if at is None:
                write = partial(os.write, descriptor, rest)
            else:
                write = partial(os.pwrite, descriptor, rest, at + done)
            done += self._repeat(folder, write, _FULL)

    def _repeat(self, folder: Path | str, attempt: Callable[[], T], faults: frozenset[str]) -> T:
        try:
            while True:
                try:
                    result = attempt()
                except (OSError, StoreError) as error:
                    name = _errno_name(error)
                    if name not in faults or not self.may_wait:
                        raise
                    if attempt not in self._waiting:
                        why = self._waiting[attempt] = f"{name}: {os.strerror(getattr(errno, name))}: {folder}"
                        log.warning(
                            "the disk %s, and writing waits (%s); %s",
                            "is full" if name in _FULL else "fails",
                            why,
                            WAY_OUT,
                        )
                    time.sleep(self.pause_seconds)
                    if not self._still_waits(folder):
                        raise
                    self._before_retry()
                else:
                    if self._waiting and attempt in self._waiting:
                        log.warning("%s can be written again", folder)
                    return result
        finally:
            if self._waiting:
                self._waiting.pop(attempt, None)

    def _still_waits(self, folder: Path | str) -> bool:
        if self.given_up is not None and self.given_up():
            self.may_wait = False
        if not self.may_wait:
            log.warning("%s still cannot be written at the end; what waited was not acknowledged", folder)
        return self.may_wait


async def start_with_room(
    sleep: Callable[[float], Awaitable[None]],
    attempt: Callable[[], Awaitable[T]],
    given_up: Callable[[], bool] = lambda: False,
    *,
    meanwhile: tuple[type[Exception], ...] = (),
) -> T:
    """Repeat a part of a process's start while a disk is full or its database is away. Other faults are errors: most are wrong settings.

    Args:
        sleep: That of the event loop.
        attempt: Leaves nothing open if it fails.
        given_up: Whether the process is to end.
        meanwhile: Errors that do not end a wait once it has begun.
    """
    waits = False
    while True:
        try:
            return await attempt()
        except (SnapshotError, OSError) as error:
            away = isinstance(error, StoreError) and error.errno_name == SERVER_AWAY
            if given_up() or not (away or lacks_room(error) or (waits and isinstance(error, meanwhile))):
                raise
            if not waits:
                what = (
                    "database is away, and the start waits for it"
                    if away
                    else "disk is full, and the start waits until there is room"
                )
                log.warning("the %s: %s", what, error)
            waits = True
        await sleep(_START_RETRY_SECONDS)


def _errno_name(error: BaseException) -> str:
    return (
        errno.errorcode.get(error.errno or 0, "")
        if isinstance(error, OSError)
        else getattr(error, "errno_name", "") or ""
    )


def lacks_room(error: BaseException | None) -> bool:
    """Whether a full disk has caused this error."""
    return error is not None and (_errno_name(error) in _FULL or lacks_room(error.__cause__ or error.__context__))
