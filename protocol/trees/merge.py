"""Applies and reverts change sets, path by path. No I/O.

A *change set* is a pair of trees, and stands for the paths that differ between them. When it is reverted:

* A path that is as the change set left it is reverted.
* A path that has changed since is a *conflict*. It is left alone, unless the caller asks to overwrite it.
* Any other path is never touched.

Lines are never merged. A ``.git`` directory counts as one path, because half of a change would corrupt the repository.
It is never overwritten, because it may hold somebody else's commits. `protocol.trees.revert` adds the rules that
make a partial revert safe.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from msgspec.structs import replace

from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.ids import Digest
from protocol.trees.diff import changes
from protocol.trees.git import GIT, read_index
from protocol.trees.nodes import EMPTY, Get, TreeEntry, below, content, listing, write_list

ChangeSet: TypeAlias = tuple[str, str]
"""The trees before and after."""


class Blobs(Protocol):
    """Where the blobs of trees are kept."""

    def get(self, name: Digest, /) -> bytes:
        """The blob with this digest."""

    def put(self, name: Digest, data: bytes, /) -> object:
        """Keep a blob, which may be there already."""


class Merged(NamedTuple):
    """The resulting tree, and the conflicting paths that were left alone."""

    tree: str
    conflicts: list[bytes]


def revert(
    blobs: Blobs,
    change_sets: Sequence[ChangeSet],
    tree: str,
    *,
    overwrite: bool = False,
    keep: Collection[bytes] = (),
) -> Merged:
    """Take change sets, given oldest first, out of `tree`. The paths in `keep` stay as they are."""
    conflicts: set[bytes] = set()
    for before, after in reversed(coalesce(change_sets)):
        tree, left = apply(blobs, (after, before), tree, overwrite=overwrite, keep=keep)
        conflicts.update(left)
    return Merged(tree, sorted(conflicts))


def is_repository(path: bytes) -> bool:
    """Whether a path names a ``.git`` directory."""
    return path.rpartition(b"/")[2] == GIT


def apply(
    blobs: Blobs,
    change_set: ChangeSet,
    tree: str,
    *,
    overwrite: bool = False,
    keep: Collection[bytes] = (),
    resume: bool = False,
) -> Merged:
    """Make the changes of a change set in `tree`. With `resume`, an interrupted checkout has made some of them."""
    before, after = change_set
    if after in {before, tree}:
        return Merged(tree, [])
    if tree == before and not keep:
        return Merged(after, [])
    merge = _Merge(blobs, keep, overwrite=overwrite, resume=resume)
    return Merged(merge.folder(b"", Digest(before), Digest(after), Digest(tree)).digest, merge.conflicts)


def with_paths_from(blobs: Blobs, tree: str, source: str, paths: Collection[bytes]) -> str:
    """`tree`, with these paths as they are in `source`."""
    if not paths:
        return tree
    changed = changed_paths(blobs.get, tree, source)
    return apply(blobs, (tree, source), tree, keep=changed - overlapping(changed, paths)).tree


def overlay(blobs: Blobs, lower: str, upper: str) -> str:
    """All paths of both trees. Where they differ, `upper` wins, and a repository is taken as a whole."""

    def folder(lower_tree: Digest, upper_tree: Digest, depth: int) -> TreeEntry:
        entries = listing(blobs.get, lower_tree, depth)
        for name, entry in listing(blobs.get, upper_tree, depth).items():
            covered = below(entries.get(name))
            entries[name] = entry
            if name != GIT and _is_folder(entry) and covered not in {EMPTY, entry.digest}:
                entries[name] = replace(folder(covered, entry.digest, depth + 1), name=name, mode=entry.mode)
        return write_list(blobs.put, b"", "folder", [entries[name] for name in sorted(entries)])

    return folder(Digest(lower), Digest(upper), 0).digest


def coalesce(change_sets: Iterable[ChangeSet]) -> list[ChangeSet]:
    """Join consecutive change sets between which nothing else has changed, and drop empty ones."""
    joined: list[ChangeSet] = []
    for before, after in change_sets:
        start = joined.pop()[0] if joined and joined[-1][1] == before else before
        if start != after:
            joined.append((start, after))
    return joined


def changed_entries(
    get: Get, before: str, after: str, prefix: bytes = b""
) -> Iterator[tuple[bytes, TreeEntry | None, TreeEntry | None]]:
    """Each file, link, empty folder and repository whose content differs, with its old and its new entry."""
    if before == after:
        return
    olds, news = (listing(get, Digest(tree), prefix.count(b"/")) for tree in (before, after))
    for name in sorted(olds.keys() | news.keys()):
        old = olds.get(name)
        new = news.get(name)
        if _same_content(get, old, new):
            continue
        both_folders = _is_folder(old) and _is_folder(new)
        if name == GIT or (not both_folders and any(entry and below(entry) == EMPTY for entry in (old, new))):
            yield prefix + name, old, new
        if name != GIT:
            yield from changed_entries(get, below(old), below(new), prefix + name + b"/")


def changed_paths(get: Get, before: str, after: str) -> set[bytes]:
    """The paths of `changed_entries`."""
    return {path for path, _, _ in changed_entries(get, before, after)}


def parents(path: bytes) -> Iterator[bytes]:
    """The folders that contain a path, the innermost first."""
    while path := path.rpartition(b"/")[0]:
        yield path


def overlapping(paths: Iterable[bytes], others: Collection[bytes]) -> set[bytes]:
    """Those `paths` that equal, contain or lie in one of the `others`."""
    above = {parent for path in others for parent in parents(path)}
    return {path for path in paths if path in above or any(part in others for part in (path, *parents(path)))}


def file_changes_only(blobs: Blobs, before: str, after: str) -> str:
    """`after` without the repositories that `before` lacks, and with the permissions of `before`.

    Data format 4 saved neither. So if `before` may be that old, they are no evidence of a change.
    """

    def folder(old_tree: Digest, new_tree: Digest, depth: int) -> TreeEntry:
        olds = listing(blobs.get, old_tree, depth)
        entries = []
        for name, new in listing(blobs.get, new_tree, depth).items():
            old = olds.get(name)
            if name == GIT and old is None:
                continue
            entry = new
            if name != GIT and _is_folder(new) and below(old) != new.digest:
                entry = folder(below(old), new.digest, depth + 1)
            entries.append(replace(entry, name=name, mode=old.mode if old and old.kind == new.kind else new.mode))
        return write_list(blobs.put, b"", "folder", entries)

    return folder(Digest(before), Digest(after), 0).digest


class _Merge:
    """A three-way merge in which `present` takes the changes from `old` to `new`."""

    def __init__(self, blobs: Blobs, keep: Collection[bytes], *, overwrite: bool, resume: bool) -> None:
        self._blobs = blobs
        self._keep = keep
        self._above_kept = {parent for path in keep for parent in parents(path)}
        self._overwrite = overwrite
        self._resume = resume
        self.conflicts: list[bytes] = []

    def folder(self, prefix: bytes, *trees: Digest) -> TreeEntry:
        old, new, present = (listing(self._blobs.get, tree, prefix.count(b"/")) for tree in trees)
        names = sorted(old.keys() | new.keys() | present.keys())
        merged = (self._entry(prefix + name, old.get(name), new.get(name), present.get(name)) for name in names)
        return write_list(self._blobs.put, b"", "folder", [entry for entry in merged if entry])

    def _entry(
        self, path: bytes, old: TreeEntry | None, new: TreeEntry | None, present: TreeEntry | None
    ) -> TreeEntry | None:
        if new in (old, present) or path in self._keep:
            return present
        get = self._blobs.get
        name = path.rpartition(b"/")[2]
        holds_kept = path in self._above_kept
        if not holds_kept and _same_content(get, old, present):
            return new and _with_mode(new, old, new, present)
        divisible = name != GIT or self._resume
        if divisible and all(entry is None or _is_folder(entry) for entry in (new, present)):
            merged = self.folder(path + b"/", below(old), below(new), below(present))
            if _is_folder(old) and None in (new, present) and merged.digest == EMPTY:
                return None
            return _with_mode(replace(merged, name=name), old, new, present)
        if holds_kept:
            return present
        if _same_content(get, new, old) or _same_content(get, new, present):
            return present and _with_mode(present, old, new, present)
        # A checkout empties and removes a folder before it puts a file in its place.
        if self._resume and _is_folder(old) and self._only_lacks_files(present, old):
            return new
        if self._overwrite and name != GIT and self._only_lacks_files(present, old):
            return new
        self.conflicts.append(path)
        return present

    def _only_lacks_files(self, present: TreeEntry | None, old: TreeEntry | None) -> bool:
        """Whether replacing `present` destroys nothing below it that `old` does not have."""
        changed = changes(self._blobs.get, below(old), below(present))
        return all(now is None for _, _, now in changed)


def _with_mode(result: TreeEntry, old: TreeEntry | None, new: TreeEntry | None, present: TreeEntry | None) -> TreeEntry:
    """Permissions are merged separately from content, so somebody else's ``chmod`` stays and is no conflict."""
    unchanged = present is None or (old is not None and old.mode == present.mode)
    for source in (new, present) if unchanged else (present, new):
        if source is not None and source.kind == result.kind:
            return replace(result, mode=source.mode)
    return result


def _is_folder(entry: TreeEntry | None) -> bool:
    return entry is not None and entry.kind == "folder"


def _same_content(get: Get, one: TreeEntry | None, other: TreeEntry | None) -> bool:
    if one is None or other is None:
        return one is other
    if one.kind != other.kind:
        return False
    return one.digest == other.digest or (one.name == GIT and _is_folder(one) and _same_repository(get, one, other))


def _same_repository(get: Get, one: TreeEntry, other: TreeEntry) -> bool:
    """Editors run ``git status`` all the time. It takes a lock and rewrites the index, but changes nothing."""
    for path, old, new in changes(get, one.digest, other.digest):
        if path.endswith(b".lock") or (old and new and old.digest == new.digest):
            continue
        if not (old and new and old.name == b"index" and old.kind == new.kind == "file"):
            return False
        try:
            staged = [read_index(b"".join(content(get, entry))) for entry in (old, new)]
        except ObjectCorrupt, ObjectMissing:
            return False
        if staged[0] is None or staged[0] != staged[1]:
            return False
    return True
