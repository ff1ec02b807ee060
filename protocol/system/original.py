"""Tells a participant's folder from a copy of it, by a file that no copying program can reproduce.

A backup that is put back together with the coordinators' data looks like the folder after a crash: nobody is left who
knows of more. But the system sets a file's ctime itself. So the file ``original`` always gets an mtime that is one second
before its ctime. In a copy that keeps mtimes the two are further apart, and in one that does not they are the same.

A snapshot of a whole volume keeps ctimes, too, and is not noticed here. And a folder that was only moved to another disk
is a copy as well.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.system.folder import ORIGINAL_NAME
from protocol.system.reading import read_small

if TYPE_CHECKING:
    import os
    from pathlib import Path

APART_NS: Final = 1_000_000_000
_SLACK_NS: Final = 100_000_000
"""The clock is read a moment before the file's times are set."""
_FIELDS: Final = 5


def is_original(folder: Path) -> bool:
    """Whether a participant's folder is known to be the one that its last process has written. Blocks."""
    try:
        written, found = read_small(folder / ORIGINAL_NAME).split(), (folder / ORIGINAL_NAME).stat()
    except OSError:
        return False
    return len(written) == _FIELDS and not is_copy(written, found)


def is_known_copy(folder: Path) -> bool:
    """Whether it is known not to be. Blocks."""
    return (folder / ORIGINAL_NAME).is_file() and not is_original(folder)


def described(found: os.stat_result) -> list[bytes]:
    """What the file says of itself."""
    return [b"%d" % each for each in (found.st_ino, found.st_mode, found.st_uid, found.st_gid, found.st_nlink)]


def is_stamped(found: os.stat_result) -> bool:
    """Whether its times are as only its participant sets them."""
    return abs(found.st_ctime_ns - found.st_mtime_ns - APART_NS) <= _SLACK_NS


def is_copy(written: list[bytes], found: os.stat_result) -> bool:
    """Whether the file is known to be a copy."""
    if len(written) != _FIELDS or is_stamped(found):
        return False
    now = described(found)
    # `chmod`, `chown` and a hard link change the ctime of the very same file.
    return now[0] != written[0] or now == written
