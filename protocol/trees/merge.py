"""Makes the changes between two trees on a third one, path by path. Lines of one file are never merged."""

from __future__ import annotations

from protocol.ids import Digest
from protocol.trees.nodes import EMPTY, Get, Put, TreeEntry, below, listing, write_list


def merge(
    get: Get, put: Put, before: Digest, after: Digest, onto: Digest, *, force: bool
) -> tuple[Digest, list[bytes]]:
    """Change `onto` as `before` was changed into `after`.

    Returns:
        The new tree, and the conflicts: changed paths at which `onto` has something else than both. There `onto` stays as it is,
        unless `force` is given.
    """
    conflicts: list[bytes] = []

    def folder(own_name: bytes, prefix: bytes, *trees: Digest) -> TreeEntry:
        old, new, present = (listing(get, tree, prefix.count(b"/")) for tree in trees)
        names = sorted(old.keys() | new.keys() | present.keys())
        merged = (one(name, prefix, old.get(name), new.get(name), present.get(name)) for name in names)
        return write_list(put, own_name, "folder", [entry for entry in merged if entry])

    def one(
        name: bytes, prefix: bytes, old: TreeEntry | None, new: TreeEntry | None, present: TreeEntry | None
    ) -> TreeEntry | None:
        if new in (old, present):
            return present
        if present == old:
            return new
        if all(entry is None or entry.kind == "folder" for entry in (new, present)):
            merged = folder(name, prefix + name + b"/", below(old), below(new), below(present))
            removed = old is not None and old.kind == "folder" and None in (new, present)
            return None if removed and merged.digest == EMPTY else merged
        conflicts.append(prefix + name)
        return new if force else present

    if after in (before, onto):
        return onto, conflicts
    return after if onto == before else folder(b"", b"", before, after, onto).digest, conflicts
