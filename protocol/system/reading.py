"""Reads whole files with size checks, so that a wrong path (a dump in place of a certificate) gives a clear error."""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

SMALL_BYTES_MAX: Final = 4 << 20
"""Far above the size of any settings file, key file or public CA bundle."""


def read_small(path: Path) -> bytes:
    """A file that is always small. It may be a pipe, or a device without an end.

    Raises:
        OSError: It cannot be read, or is too large.
    """
    with path.open("rb") as file:
        data = file.read(SMALL_BYTES_MAX + 1)
    if len(data) > SMALL_BYTES_MAX:
        raise OSError(
            errno.EFBIG, f"it has more than {SMALL_BYTES_MAX >> 20} MiB, so it is probably the wrong file", str(path)
        )
    return data


def read_large(path: Path) -> bytes:
    """A file that grows with the work, such as a segment of a log.

    Raises:
        OSError: It cannot be read, or is too large.
    """
    try:
        return path.read_bytes()
    except MemoryError:
        raise OSError(errno.EFBIG, f"its {path.stat().st_size} bytes do not fit into memory", str(path)) from None
