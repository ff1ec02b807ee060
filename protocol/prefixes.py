"""The common start of some texts. `os.path.commonprefix` is deprecated from Python 3.15 on."""

from __future__ import annotations

from collections.abc import Collection


def common_prefix(texts: Collection[str]) -> str:
    """Return the longest text with which all of these start, or "" if there are none."""
    # All other texts sort between these two, so they share at least as much.
    first = min(texts, default="")
    last = max(texts, default="")
    for position, character in enumerate(first):
        if character != last[position]:
            return first[:position]
    return first
