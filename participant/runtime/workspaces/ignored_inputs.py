"""Detects changes in the ignored files that a step was given, such as build output. All calls block.

No tree has these files, and an undo leaves them as they are. So they are compared with how the step left them:

* A file that the step has read counts by its content, so an equal rebuild does not repeat a deploy.
* A whole workspace counts by change times. They are read only after an undo, since ``node_modules`` is too large to
  walk after each step.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.runtime.workspaces.access import WHOLE
from participant.runtime.workspaces.attribution import file_clock
from protocol.trees.merge import overlapping
from protocol.undo.records import IgnoredInput

if TYPE_CHECKING:
    from collections.abc import Collection

    from participant.runtime.workspaces.folder import Folder

_BYPRODUCT: Final = re.compile(rb"(^|/)(__pycache__|\.\w+_cache|[^/]*\.log)$")
"""Caches and logs change all the time. If they counted, each regenerated reply would repeat its ``git push``."""
_POLL_SECONDS: Final = 0.001


def record(folder: Folder, paths: Collection[bytes]) -> IgnoredInput:
    """Describe the ignored files among `paths`. The folder must just have been saved."""
    ended = 0
    if WHOLE in paths and _ignored_paths(folder):
        ended = time.time_ns()
        # The clock of files lags by up to one tick, which would hide the next step's writes.
        while file_clock() <= ended <= time.time_ns():
            time.sleep(_POLL_SECONDS)
    return IgnoredInput(sorted(paths), _digest(folder, paths), ended)


def have_changed(folder: Folder, recorded: IgnoredInput) -> bool:
    """Whether the files differ from a record. The folder must just have been saved."""
    if _digest(folder, recorded.paths) != recorded.digest:
        return True
    if WHOLE not in recorded.paths:
        return False
    pending = [os.path.join(bytes(folder.path), path) for path in _ignored_paths(folder)]
    while pending:
        path = pending.pop()
        with suppress(OSError):  # the step could not read it either
            status = os.lstat(path)
            if status.st_ctime_ns > recorded.ended:
                return True
            if stat.S_ISDIR(status.st_mode):
                pending += [os.path.join(path, name) for name in _names_in(path)]
    return False


def _ignored_paths(folder: Folder) -> list[bytes]:
    return sorted(path for path in folder.unsaved_paths() if not _BYPRODUCT.search(path))


def _names_in(directory: bytes) -> list[bytes]:
    return sorted(name for name in os.listdir(directory) if not _BYPRODUCT.search(name))


def _digest(folder: Folder, paths: Collection[bytes]) -> bytes:
    parts = _ignored_paths(folder)
    if WHOLE not in paths:
        ignored = sorted(overlapping(paths, parts))
        parts = [path + _content(os.path.join(bytes(folder.path), path)) for path in ignored]
    return hashlib.sha256(b"\0".join(parts)).digest()


def _content(path: bytes) -> bytes:
    with suppress(OSError):  # an unreadable file counts as missing
        if os.path.isdir(path):
            return b"/" + b"/".join(_names_in(path))
        if os.path.isfile(path):  # opening a pipe would block
            with open(path, "rb") as file:
                return hashlib.file_digest(file, "sha256").digest()
    return b""
