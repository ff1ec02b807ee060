"""Flushes writes to stable storage, with the system call that each operating system requires.

macOS has no `os.fdatasync`, and its `fsync` leaves the data in the drive's cache. Only ``F_FULLFSYNC`` outlasts a power
cut there.
"""

from __future__ import annotations

import errno
import fcntl
import os


def sync_file(descriptor: int) -> None:
    """Make a file or a folder durable. Raises `OSError`, which is final for this descriptor."""
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is None:
        os.fsync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, full)
    except OSError as error:
        # Some file systems lack it. After any other error an fsync could "succeed" and hide the loss.
        if error.errno not in {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}:
            raise
        os.fsync(descriptor)


def sync(path: str | os.PathLike[str]) -> None:
    """Make a file, or the names in a folder, durable. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def sync_data(descriptor: int) -> None:
    """As `sync_file`, but the file's times may be lost. That saves a write where the system can do it."""
    if hasattr(os, "fdatasync") and "F_FULLFSYNC" not in vars(fcntl):  # a `hasattr` that fails makes an exception
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)
