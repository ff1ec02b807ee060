"""Decides which of an agent's changes an undo or a rollback can safely revert. No I/O.

A *change set* is a pair of trees (saved folders). `protocol.trees.merge` reverts it path by path, and leaves alone
what somebody has changed since. Reverting all the other paths could still destroy work, so two rules keep more of them.

**No possible last copy is deleted.** If a file that the agent changed or removed cannot be restored, its old content
may have moved. These stay:

* the files that the agent created;
* the repository around it, which may have that content in a new stash or commit;
* any other file that has gained one of the missing lines.

Content also moves out of a repository. So if one stays that has lost a stash or a branch, all its files stay.

**Files and their repository go together.** If a repository stays at another commit, so do the files that differ
between the two commits. Otherwise the next ``git commit -a`` would revert whatever a pull has brought.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.ids import Digest
from protocol.limits import MIB
from protocol.trees.git import GIT
from protocol.trees.merge import Blobs, apply, changed_entries, changed_paths, is_repository, overlapping, parents
from protocol.trees.nodes import Get, TreeEntry, below, content, find
from protocol.trees.repository import committed_since, has_lost_history, has_new_commits, has_only_lost_objects

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from protocol.undo.report import ConflictReason

_COMPARED_BYTES_MAX: Final = 16 * MIB
"""Lines are compared in memory. A larger file is compared as a whole."""


class Change(NamedTuple):
    """A change set to revert."""

    before: str
    after: str
    shared: bool = False
    """A person may have committed while it was made."""
    foreign: Collection[bytes] = ()
    """Paths that may have somebody else's changes, although they are as in `after`."""
    committed: Collection[bytes] = ()
    """Paths that match ``HEAD`` of a repository which is not in the trees."""


class Reverted(NamedTuple):
    """The resulting tree, and why each path that was not reverted stays."""

    tree: str
    conflicts: dict[bytes, ConflictReason]


def revert_safely(blobs: Blobs, changes: Sequence[Change], tree: str, *, may_replay: bool = False) -> Reverted:
    """Take changes, given oldest first, out of `tree`.

    With `may_replay`, their turns may run again, and would append twice to a file that stays. So a created file stays
    only if it has missing content, and a commit counts only if the agent has changed the repository too.
    """
    changed = [{path: old for path, old, _ in changed_entries(blobs.get, *change[:2])} for change in changes]
    follows_commits = not may_replay or any(is_repository(path) for paths in changed for path in paths)
    last_copies: set[bytes] = set()
    # A path that stays is one more that is not restored, so repeat. Each round but the last adds a path.
    while True:
        result = tree
        conflicts: dict[bytes, ConflictReason] = {}
        unrestored: list[tuple[bytes, TreeEntry]] = []
        for change, old_entries in zip(reversed(changes), reversed(changed), strict=True):
            result, left = _revert_one(blobs, change, old_entries, result, last_copies, follows_commits=follows_commits)
            conflicts = left | conflicts
            for path in overlapping(old_entries, left):
                old = old_entries[path]
                if old is not None and old.kind != "folder":
                    unrestored.append((path, old))
        edited = {path for path, reason in conflicts.items() if reason == "changed"}
        edited = edited.difference(*(change.foreign for change in changes))  # the agent may not have changed those
        keeps_created = not may_replay and bool(overlapping(dict(unrestored), edited))
        found = _last_copies(blobs.get, unrestored, tree, result, keeps_created=keeps_created)
        for repository in [*filter(is_repository, found)]:
            # The rollback of an interrupted undo must bring back the stash that this undo has dropped.
            if may_replay and has_only_lost_objects(blobs.get, *_subtrees(blobs.get, repository, result, tree)):
                found.remove(repository)
        if found <= last_copies:
            return Reverted(result, conflicts)
        last_copies |= found


def _revert_one(
    blobs: Blobs, change: Change, paths: Collection[bytes], tree: str, last_copies: set[bytes], *, follows_commits: bool
) -> Reverted:
    """Revert one change set, which has changed `paths`."""
    get = blobs.get
    backwards = change.after, change.before
    kept: dict[bytes, ConflictReason] = {}
    kept.update((path, "last-copy") for path in last_copies.intersection(paths))
    kept.update((path, "committed") for path in paths if path in change.committed)
    kept.update((path, "changed") for path in overlapping(paths, change.foreign))
    for repository in filter(is_repository, paths):
        if change.shared and has_new_commits(get, *_subtrees(get, repository, change.before, change.after)):
            kept[repository] = "changed"
    merged = apply(blobs, backwards, tree, keep=kept)

    reverted = changed_paths(get, tree, merged.tree)
    for repository in _repositories_around(reverted):
        before, after, staying = _subtrees(get, repository, change.before, change.after, merged.tree)
        root = repository.removesuffix(GIT)
        files = {path for path in reverted if path.startswith(root) and path != repository}
        if (repository in kept or repository in merged.conflicts) and has_lost_history(get, before, after):
            kept.update((path, "last-copy") for path in files)
        if follows_commits:
            committed = committed_since(get, before, staying, {path.removeprefix(root) for path in files})
            kept.update((root + path, "committed") for path in committed)

    merged = apply(blobs, backwards, tree, keep=kept)
    kept.update((path, "changed") for path in merged.conflicts)
    return Reverted(merged.tree, kept)


def _subtrees(get: Get, path: bytes, *trees: str) -> list[Digest]:
    return [below(find(get, Digest(tree), path)) for tree in trees]


def _repositories_around(paths: Iterable[bytes]) -> list[bytes]:
    """Where a repository that tracks one of these paths could be."""
    return sorted({GIT, *(folder + b"/" + GIT for path in paths for folder in parents(path))})


def _last_copies(
    get: Get, unrestored: list[tuple[bytes, TreeEntry]], present: str, result: str, *, keeps_created: bool
) -> set[bytes]:
    """The paths that differ from `present` to `result`, and may hold the old content of an unrestored file."""
    if not unrestored:
        return set()
    missing: set[bytes] = set()
    for path, old in unrestored:
        missing |= _lines(get, old) - _lines(get, find(get, Digest(result), path))
    repositories = _repositories_around(path for path, _ in unrestored)
    found = set()
    for path, now, restored in changed_entries(get, present, result):
        if now is None:
            continue
        is_created = restored is None or restored.kind == "folder"
        if is_repository(path):
            stays = path in repositories or (keeps_created and restored is None)
        else:
            stays = (keeps_created and is_created) or bool(missing & (_lines(get, now) - _lines(get, restored)))
        if stays:
            found.add(path)
    return found


def _lines(get: Get, entry: TreeEntry | None) -> set[bytes]:
    """A file's lines without their indentation, which a refactoring changes. Only its digest if it cannot be read."""
    if entry is None or entry.kind == "folder":
        return set()
    if entry.size > _COMPARED_BYTES_MAX:
        return {entry.digest.encode()}
    try:
        data = b"".join(content(get, entry))
    except ObjectCorrupt, ObjectMissing:
        return {entry.digest.encode()}
    return {line.strip() for line in data.splitlines()} - {b""}
