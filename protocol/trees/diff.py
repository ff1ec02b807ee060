"""Line-by-line diffs between two saved workspace trees. Identical folders are not read."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from difflib import Match, SequenceMatcher
from itertools import islice
from typing import Any, Final

from protocol.ids import Digest
from protocol.limits import DIFF_CHARS_MAX, DIFF_FILE_BYTES_MAX, DIFF_FILES_MAX, DIFF_STEPS_MAX, MIB
from protocol.trees.git import GIT
from protocol.trees.nodes import EMPTY, Get, TreeEntry, below, content, listing, usual_mode

_HIDDEN: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]")
"""Terminal control characters, and marks that hide or reorder text."""


def as_text(data: bytes) -> str:
    """Decode a name or line for display, escaping control characters and invalid UTF-8."""
    return _visible(data.decode(errors="backslashreplace"))


def _visible(text: str) -> str:
    return _HIDDEN.sub(lambda match: ascii(match[0])[1:-1], text)


def changes(
    get: Get, old: Digest, new: Digest, prefix: bytes = b"", *, into_git: bool = True
) -> Iterator[tuple[bytes, TreeEntry | None, TreeEntry | None]]:
    """Yield each changed path with its old and new entry. Folders are listed only if added or removed while empty."""
    if old == new:
        return
    before, after = (listing(get, tree, prefix.count(b"/")) for tree in (old, new))
    for name in sorted(before.keys() | after.keys()):
        pair = before.get(name), after.get(name)
        if pair[0] == pair[1]:
            continue
        if name == GIT and not into_git:
            yield prefix + name, *pair
            continue
        old_entry, new_entry = (entry if below(entry) == EMPTY else None for entry in pair)
        if (old_entry or new_entry) and not all(entry and entry.kind == "folder" for entry in pair):
            yield prefix + name, old_entry, new_entry
        yield from changes(get, below(pair[0]), below(pair[1]), prefix + name + b"/", into_git=into_git)


def differences(get: Get, old: Digest, new: Digest, *, under: bytes = b"", whole: bool = False) -> dict[str, Any]:
    """The changed files as JSON: ``files``, and in ``more`` the number of those that are left out.

    Args:
        get: Reads the blobs of both trees.
        old: The tree before.
        new: The tree after.
        under: Only this file or folder.
        whole: Leave out no file and no line, however many there are.
    """
    changed = changes(get, old, new, into_git=GIT in under.split(b"/"))
    selected = (change for change in changed if not under or (change[0] + b"/").startswith(under + b"/"))
    files = []
    budget = float("inf") if whole else DIFF_CHARS_MAX
    for path, before, after in islice(selected, None if whole else DIFF_FILES_MAX):
        lines = []
        notes = []
        if before and after and before.kind != after.kind:
            notes.append(f"{before.kind} before, {after.kind} now")
        elif before and after and before.mode != after.mode:
            notes.append(
                f"mode {before.mode or usual_mode(before.kind):o} before, {after.mode or usual_mode(after.kind):o} now"
            )
        if all(entry is None or (entry.name, entry.kind) == (GIT, "folder") for entry in (before, after)):
            notes.append("a git repository")
        elif not (before and after and before.digest == after.digest):
            compared, note = _compare(get, before, after) if budget >= 0 else (iter(()), "")
            for line in compared:
                budget -= len(line) + 1
                if budget < 0:
                    break
                lines.append(line)
            notes.append("lines are left out: `cleancut files diff` shows all" if budget < 0 else note)
        files.append(
            {
                "path": as_text(path),
                "change": "changed" if before and after else "added" if after else "removed",
                "kind": next(entry.kind for entry in (after, before) if entry),
                "old_bytes": before.size if before else None,
                "new_bytes": after.size if after else None,
                "lines": lines,
                "note": "; ".join(filter(None, notes)),
            }
        )
    return {"files": files, "more": sum(1 for _ in selected)}


def difference_lines(diff: Mapping[str, Any]) -> Iterator[str]:
    """What `differences` has returned, as lines that are safe for a terminal."""
    for file in diff["files"]:
        note = f" ({file['note']})" if file["note"] else ""
        yield _visible(f"{file['change']} {file['kind']} {file['path']}{note}")
        yield from (_visible(f"  {line}") for line in file["lines"])
    if diff["more"]:
        yield f"and {diff['more']:,} more: `cleancut files diff` shows all"


def _compare(get: Get, *pair: TreeEntry | None) -> tuple[Iterator[str], str]:
    """The lines of a unified diff, or why there are none."""
    sizes = " -> ".join(f"{entry.size:,}" for entry in pair if entry) + " bytes"
    if any(entry and entry.size > DIFF_FILE_BYTES_MAX for entry in pair):
        return iter(()), f"{sizes}; lines are compared up to {DIFF_FILE_BYTES_MAX // MIB} MiB"
    old, new = (b"".join(content(get, entry)) if entry and entry.kind != "folder" else b"" for entry in pair)
    if b"\0" in old or b"\0" in new:
        return iter(()), f"binary, {sizes}"
    old_lines, new_lines = (
        [data + b"\n"] if entry and entry.kind == "link" else re.findall(rb"[^\n]*\n|[^\n]+", data)
        for entry, data in zip(pair, (old, new), strict=True)
    )
    return _unified(old_lines, new_lines), ""


def _unified(old: list[bytes], new: list[bytes]) -> Iterator[str]:
    for group in _Matcher(old, new).get_grouped_opcodes():
        yield f"@@ -{_span(group[0][1], group[-1][2])} +{_span(group[0][3], group[-1][4])} @@"
        for tag, old_start, old_end, new_start, new_end in group:
            removed = old[old_start:old_end]
            added = new[new_start:new_end]
            for sign, lines in [(" ", removed)] if tag == "equal" else [("-", removed), ("+", added)]:
                for line in lines:
                    yield sign + as_text(line.removesuffix(b"\n"))
                    if not line.endswith(b"\n"):
                        yield "\\ No newline at end of file"


def _span(start: int, end: int) -> str:
    return f"{start + (end > start)},{end - start}"


class _Matcher(SequenceMatcher[bytes]):
    """Bounds difflib's cubic search. Unsearched lines show as removed and added, which is longer but correct."""

    def __init__(self, old: list[bytes], new: list[bytes]) -> None:
        super().__init__(None, old, new)
        self._old = old
        self._new = new
        # difflib does not search for a line that makes up more than a hundredth of the text.
        self._costs = {line: count for line, count in Counter(new).items() if count <= len(new) // 100 + 1}
        self._steps_left = DIFF_STEPS_MAX

    def find_longest_match(self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None) -> Match:
        old = self._old[alo:ahi]
        new = self._new[blo:bhi]
        if size := _equal_lines(old, new):
            return Match(alo, blo, size)
        if size := _equal_lines(old[::-1], new[::-1]):
            return Match(alo + len(old) - size, blo + len(new) - size, size)
        self._steps_left -= len(new) + sum(self._costs.get(line, 1) for line in old)
        return super().find_longest_match(alo, ahi, blo, bhi) if self._steps_left > 0 else Match(alo, blo, 0)


def _equal_lines(old: list[bytes], new: list[bytes]) -> int:
    shorter = min(len(old), len(new))
    return next((index for index in range(shorter) if old[index] != new[index]), shorter)
