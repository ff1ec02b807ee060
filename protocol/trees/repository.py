"""Compares two saved versions of a ``.git`` directory, `before` and `after`, without running git. No I/O."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from protocol.trees.diff import changes
from protocol.trees.git import IndexEntry, read_index
from protocol.trees.nodes import EMPTY, Get, content, find, listing

if TYPE_CHECKING:
    from protocol.ids import Digest

_SUBMODULE_MODE: Final = 0o160000
_LOCAL_REF: Final = re.compile(rb"/(HEAD|packed-refs|refs/stash|refs/heads/.+|reftable/.+)$")


def has_new_commits(get: Get, before: Digest, after: Digest) -> bool:
    """Whether objects were added, and a branch, the stash or ``HEAD`` has moved."""
    # Submodules and linked worktrees have the same layout further down.
    written = [b"/" + path for path, _, entry in changes(get, before, after) if entry]
    return any(b"/objects/" in path for path in written) and any(map(_LOCAL_REF.search, written))


def has_only_lost_objects(get: Get, before: Digest, after: Digest) -> bool:
    """Whether objects were removed and none added, as by the undo of a commit or a stash."""
    objects = [entry for path, _, entry in changes(get, before, after) if b"/objects/" in b"/" + path]
    return bool(objects) and not any(objects)


def has_lost_history(get: Get, before: Digest, after: Digest) -> bool:
    """Whether a stash or a branch was dropped. Their logs only grow otherwise."""
    local_logs = b"logs/refs/stash", b"logs/refs/heads/"
    logs = (path for path, _, _ in changes(get, before, after) if path.startswith(local_logs))
    return any(not _read(get, after, log).startswith(_read(get, before, log)) for log in logs)


def committed_since(get: Get, before: Digest, after: Digest, paths: set[bytes]) -> set[bytes]:
    """Those `paths` that a move of ``HEAD`` has changed, or all of them if that cannot be told.

    The index stands in for each commit, whose own file list may be compressed in a pack.
    """
    if after in {before, EMPTY} or _head(get, before) == _head(get, after):
        return set()
    old = _staged(get, before)
    new = _staged(get, after)
    if old is None or new is None:
        return paths
    changed = {entry.path for entry in old ^ new}
    submodules = tuple(entry.path + b"/" for entry in old ^ new if int.from_bytes(entry.mode) == _SUBMODULE_MODE)
    return {path for path in paths if path in changed or path.startswith(submodules)}


def _head(get: Get, repository: Digest) -> bytes:
    """A value that changes when ``HEAD`` moves to another commit."""
    head = _read(get, repository, b"HEAD").strip()
    if not head.startswith(b"ref: "):
        return head
    branch = head.removeprefix(b"ref: ")
    if commit := _read(get, repository, branch).strip():
        return commit
    for line in _read(get, repository, b"packed-refs").splitlines():
        commit, _, name = line.partition(b" ")
        if name == branch:
            return commit
    return _read(get, repository, b"reftable/tables.list")


def _staged(get: Get, repository: Digest) -> set[IndexEntry] | None:
    """The entries of the index, or None if it is damaged or split over several files."""
    data = _read(get, repository, b"index")
    if not data:
        return set()
    entries = read_index(data)
    if entries is None or any(name.startswith(b"sharedindex.") for name in listing(get, repository)):
        return None
    return set(entries)


def _read(get: Get, repository: Digest, path: bytes) -> bytes:
    entry = find(get, repository, path)
    if entry is None or entry.kind == "folder":
        return b""
    return b"".join(content(get, entry))
