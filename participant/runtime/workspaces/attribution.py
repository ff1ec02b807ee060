"""Finds the differences between two workspace saves that must not be attributed to the agent, though its code ran.

A saved tree omits ignored and oversized files. If one of them is renamed, or the ignore rules change, the agent appears
to have created it, and a revert would delete the only copy. Such differences are recorded as *outside edits*: changes
by someone other than the agent, which rollbacks preserve.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
import time
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final
from zlib import crc32

from protocol.ids import Digest
from protocol.trees.git import GIT
from protocol.trees.merge import changed_entries, parents
from protocol.trees.nodes import Get, walk

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from participant.runtime.workspaces.folder import Save

_CLOCK_REALTIME_COARSE: Final = 5
_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX_BTIME_OFFSET: Final = 80
_statx: Final = getattr(ctypes.CDLL(None), "statx", None)


def file_clock() -> int:
    """The time in nanoseconds, as the kernel stamps it on files."""
    return time.clock_gettime_ns(_CLOCK_REALTIME_COARSE if sys.platform == "linux" else time.CLOCK_REALTIME)


def not_by_agent(get: Get, folder: Path, before: Save, after: Save) -> set[bytes]:
    """The paths that have only entered or left the tree, or may be the only copy of a file that was not saved."""

    @cache
    def saved_content() -> set[Digest]:
        return {entry.digest for _, entry in walk(get, Digest(before.tree))}

    was_unsaved = set(before.unsaved)
    is_unsaved = set(after.unsaved)
    vanished = was_unsaved - is_unsaved
    if vanished:
        vanished -= {crc32(path) for path, _ in walk(get, Digest(after.tree))}
        vanished -= {crc32(path) for path in _still_there(get, folder, before, is_unsaved)}
    exempt = hidden(get, before.tree, after)
    for path, old, new in changed_entries(get, before.tree, after.tree):
        if new is not None and _is_under(path, was_unsaved):
            exempt.add(path)
        elif new is not None and (new.kind != "folder" or (new.name == GIT and old is None)):
            # `gzip .env` leaves no trace of where the content went, so any new file may have it.
            suspect = (vanished and old is None) or _was_moved_in(folder / os.fsdecode(path), before.at)
            if suspect and new.digest not in saved_content():
                exempt.add(path)
    return exempt


def hidden(get: Get, before: str, after: Save) -> set[bytes]:
    """The paths that have left the tree, but not the folder."""
    unsaved = set(after.unsaved)
    changed = changed_entries(get, before, after.tree) if unsaved else ()
    return {path for path, _, new in changed if new is None and _is_under(path, unsaved)}


def _still_there(get: Get, folder: Path, before: Save, is_unsaved: set[int]) -> Iterable[bytes]:
    """The paths in folders that were saved, and now are ignored or skipped as a whole."""
    for path, entry in walk(get, Digest(before.tree)):
        if entry.kind == "folder" and _is_under(path, is_unsaved):
            with suppress(OSError):
                yield from (path + b"/" + name for name in os.listdir(bytes(folder) + b"/" + path))


def _is_under(path: bytes, unsaved: set[int]) -> bool:
    return any(crc32(part) in unsaved for part in (path, *parents(path)))


def _was_moved_in(path: Path, saved_at: int) -> bool:
    """Whether a file predates the save that lacks it. Birth time rules out new files from ``tar`` or ``cp -p``."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return status.st_mtime_ns < min(saved_at, status.st_ctime_ns) and _birth_time(path) < saved_at


def _birth_time(path: Path) -> int:
    """Return a file's creation time in nanoseconds, or 0 if it is unavailable."""
    result = ctypes.create_string_buffer(256)
    if _statx is None or _statx(_AT_FDCWD, bytes(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, result):
        return 0
    if not struct.unpack_from("I", result)[0] & _STATX_BTIME:
        return 0
    seconds, nanoseconds = struct.unpack_from("qI", result, _STATX_BTIME_OFFSET)
    return int(seconds * 10**9 + nanoseconds)


def changed_after(folder: Path, paths: Iterable[bytes], instant: int) -> set[bytes]:
    """Those paths that were written or deleted after an instant of the `file_clock`."""

    def changed_at(path: bytes) -> int:
        with suppress(OSError):
            return (folder / os.fsdecode(path)).lstat().st_ctime_ns
        for parent in parents(path):
            with suppress(OSError):
                return (folder / os.fsdecode(parent)).lstat().st_mtime_ns
        return folder.stat().st_mtime_ns

    return {path for path in paths if changed_at(path) > instant}
