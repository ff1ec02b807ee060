"""Manages a process's limit of open files, and a shortage of descriptors."""

from __future__ import annotations

import errno
import logging
import math
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

log = logging.getLogger("cleancut.files")

_REPEAT_SECONDS: Final = 600.0
_RESERVED: Final = 16
_FOR_ONE_IMPORT: Final = 2
"""An import has one file open at a time. Another thread may take the other descriptor."""


def files_max() -> float:
    """How many files this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return math.inf if soft == resource.RLIM_INFINITY else soft


def raise_limit(wanted: int) -> None:
    """Raise the soft limit towards this number, as far as the system allows. A soft limit of 1,024 is common."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    while files_max() < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:
            wanted //= 2  # macOS has a ceiling below its hard limit


def used_share() -> float:
    """At least this share of the allowed files is open, since a new descriptor gets the lowest free number."""
    try:
        descriptor = os.open(os.devnull, os.O_RDONLY)
    except OSError as error:
        return 1.0 if is_shortage(error) else 0.0
    os.close(descriptor)
    return descriptor / files_max()


def make_room() -> bool:
    """Raise the soft limit if half of it is used. Return whether less than half is used now."""
    if used_share() < 1 / 2:
        return True
    raise_limit(int(4 * files_max()))
    return used_share() < 1 / 2


class _ImportReserve:
    """An entry of `sys.meta_path` that finds no module, but frees some descriptors before each import."""

    def __init__(self) -> None:
        self._held: list[int] = []
        self.size = _RESERVED

    def find_spec(self, *_: object) -> None:
        self.fill()
        self.release(_FOR_ONE_IMPORT)

    def fill(self) -> None:
        with suppress(OSError):
            while len(self._held) < self.size:
                self._held.append(os.open(os.devnull, os.O_RDONLY))

    def release(self, count: int) -> None:
        with suppress(IndexError):
            for _ in range(count):
                os.close(self._held.pop())


@contextmanager
def reserve_for_imports() -> Iterator[None]:
    """Let imports succeed while the program has taken all descriptors.

    Much code is imported at its first use. Unlike a write, that cannot wait: it runs on the event loop, which may be
    the one that would close the descriptors.
    """
    reserve = _ImportReserve()
    reserve.fill()
    sys.meta_path.insert(0, reserve)
    try:
        yield
    finally:
        with suppress(ValueError):
            sys.meta_path.remove(reserve)
        reserve.size = 0
        reserve.release(2 * _RESERVED)  # threads that import at the same time may have taken more


class DescriptorShortage:
    """Logs one line when connections fail for lack of files, in place of asyncio's traceback for each attempt."""

    def __init__(self, loop: Any) -> None:  # noqa: ANN401 - asyncio is for drivers
        self._loop = loop
        self._users = 0
        self._clock = loop.time
        self._previous_handler = loop.get_exception_handler()
        self._due = -math.inf

    @classmethod
    def of(cls, loop: Any) -> DescriptorShortage:  # noqa: ANN401 - asyncio is for drivers
        """Return this loop's instance, installing it as the exception handler. Each call needs a `release`."""
        handler: DescriptorShortage = loop.get_exception_handler()
        if not isinstance(handler, cls):
            handler = cls(loop)
            loop.set_exception_handler(handler)
        handler._users += 1
        return handler

    def release(self) -> None:
        """After the last user, put the previous handler back, unless the program has set another one since."""
        self._users -= 1
        if not self._users and self._loop.get_exception_handler() is self:
            self._loop.set_exception_handler(self._previous_handler)

    def warn(self) -> None:
        """Log a rate-limited warning that a connection failed for lack of descriptors."""
        if self._clock() >= self._due:
            self._due = self._clock() + _REPEAT_SECONDS
            log.warning(
                "new connections fail: too many are open, and this process may have %s open files; "
                "raise the limit (ulimit -n, LimitNOFILE)",
                files_max(),
            )

    def __call__(self, loop: Any, context: dict[str, Any]) -> None:  # noqa: ANN401 - asyncio is for drivers
        """Handle an error of the event loop. Other errors are passed on."""
        if "socket" in context and is_shortage(context.get("exception")):
            self.warn()
        elif self._previous_handler is None:
            loop.default_exception_handler(context)
        else:
            self._previous_handler(loop, context)


def is_shortage(error: object) -> bool:
    """Whether this error says that no more files can be opened."""
    return isinstance(error, OSError) and error.errno in {errno.EMFILE, errno.ENFILE}
