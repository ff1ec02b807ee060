"""Finds the committed files of a git repository that is not saved with its workspace. It blocks.

That is a linked worktree's repository, one above the folder, or one that ``ignore=`` names. No undo reverts it, so the
files that match its ``HEAD`` must stay too (`protocol.trees.revert`). Its earlier versions are unknown, so a file
counts as committed if it equals its entry in the index, and ``HEAD`` has moved since the file was written.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from protocol.limits import GIT_INDEX_BYTES_MAX
from protocol.trees.git import read_index

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_REFLOG_ENTRY: Final = re.compile(rb"^(\w+) (\w+) [^\t\n]*> (\d+) ", re.MULTILINE)
_SHA256_BYTES: Final = 32


def committed_files(folder: Path, paths: Iterable[bytes]) -> set[bytes]:
    """Those `paths` of a workspace that a commit, a pull or a switch has left as they are now."""
    root = next((parent for parent in (folder, *folder.parents) if os.path.exists(parent / ".git")), None)
    if root is None:
        return set()
    pointer = _read(root / ".git").removeprefix(b"gitdir: ").strip()
    repository = root / os.fsdecode(pointer or b".git")
    moved_at = _last_move(repository / "logs/HEAD")
    staged = {entry.path: entry.object_and_flags for entry in read_index(_read(repository / "index")) or ()}
    committed = set()
    for path in paths:
        file = folder / os.fsdecode(path)
        entry = staged.get(bytes(file.relative_to(root)))
        with suppress(OSError):  # it was deleted
            if entry is not None and file.lstat().st_mtime_ns <= moved_at and _is_blob(file, entry):
                committed.add(path)
    return committed


def _last_move(reflog: Path) -> int:
    """An instant, in nanoseconds, by which ``HEAD`` had reached its present commit; 0 if that is not known."""
    for age, (old, new, seconds) in enumerate(reversed(_REFLOG_ENTRY.findall(_read(reflog)))):
        if old != new:
            # An entry has only whole seconds, but the newest one has also stamped the file.
            return (int(seconds) + 1) * 10**9 if age else reflog.stat().st_mtime_ns
    return 0


def _is_blob(file: Path, object_and_flags: bytes) -> bool:
    data = os.readlink(bytes(file)) if file.is_symlink() else _read(file)
    algorithm = "sha256" if len(object_and_flags) > _SHA256_BYTES else "sha1"
    blob = hashlib.new(algorithm, b"blob %d\0%s" % (len(data), data), usedforsecurity=False)
    return object_and_flags.startswith(blob.digest())


def _read(file: Path) -> bytes:
    with suppress(OSError, ValueError):
        status = file.stat()
        if stat.S_ISREG(status.st_mode) and status.st_size <= GIT_INDEX_BYTES_MAX:
            return file.read_bytes()
    return b""
