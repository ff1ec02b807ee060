"""Formats the estimated restart time of a participant, for ``status`` and ``doctor``."""

from __future__ import annotations

from typing import Any


def describe_restart(row: dict[str, Any], *, alone: bool = False) -> str:
    """Describe the slowest participant's estimate. With `alone` it is the only one, so its name is omitted."""
    time = "under 0.1 s" if row["estimate_ms"] < 100 else f"about {row['estimate_ms'] / 1000:.1f} s"
    who = "" if alone else f" for the slowest, {row['participant']}"
    return f"{time}{who}: it replays {row['replay_bytes'] / 1e6:.1f} MB"
