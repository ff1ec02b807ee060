"""Repeats what an undone step has appended, in files that have other content now, such as a log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.ids import Digest
from protocol.trees.nodes import Get, content, find

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.trees.merge import ChangeSet


def missing_appends(get: Get, change_set: ChangeSet, present: str, paths: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return what the change set has added to the end of each path that is another regular file in `present`."""
    missing = {}
    for path in paths:
        before, after, now = (find(get, Digest(tree), path) for tree in (*change_set, present))
        if after is None or now is None or now in (before, after):
            continue
        if not all(entry.kind in {"file", "executable"} for entry in (before, after, now) if entry):
            continue
        old = b"" if before is None else b"".join(content(get, before))
        new = b"".join(content(get, after))
        if new.startswith(old):
            missing[path] = new[len(old) :]
    return missing
