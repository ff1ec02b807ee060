"""Sockets and locks that a forked child must not keep.

A child of `os.fork` or `multiprocessing` has copies of all descriptors. While it lives, a dead parent's ports and locks
would stay taken, and its connections would look open. So in the child ours are replaced with the null device. They are
not closed, because objects in the child still have their numbers. The program's own descriptors stay as they are.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

FINDERS: Final[list[Callable[[list[int]], list[int]]]] = []
"""Called in the child with our descriptors, to find related ones such as a listener's accepted connections."""
_ours: Final[dict[int, tuple[int, int]]] = {}
"""Descriptor -> device and inode. They tell whether the number is in use for something else by now."""
_MARK: Final = os.O_APPEND
"""Tags our sockets on macOS, where all TCP sockets have inode 0. Sockets ignore this flag, so no program sets it."""


def keep_from_children(descriptor: int) -> None:
    """Forked children do not get this descriptor."""
    if _identity(descriptor)[1] == 0:
        with suppress(OSError):  # its connection is gone already
            fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | _MARK)
    if (identity := _identity(descriptor))[1] > 0:
        _ours[descriptor] = identity


def _identity(descriptor: int) -> tuple[int, int]:
    try:
        status = os.fstat(descriptor)
        return status.st_dev, status.st_ino or fcntl.fcntl(descriptor, fcntl.F_GETFL) & _MARK
    except OSError:  # it is closed
        return (-1, -1)


def _drop() -> None:
    ours = [fd for fd, identity in _ours.items() if _identity(fd) == identity]
    _ours.clear()
    if ours:
        ours += [fd for find in FINDERS for fd in find(ours)]
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in ours:
            os.dup2(null, descriptor, inheritable=False)
        os.close(null)


os.register_at_fork(after_in_child=_drop)
