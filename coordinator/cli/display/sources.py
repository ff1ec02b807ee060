"""Formats the positions of sources for ``status`` and ``epoch show``."""

from __future__ import annotations

from itertools import groupby
from typing import Any, Final

from coordinator.cli.display.output import print_table

_POSITIONS_SHOWN: Final = 4


def source_lines(splits: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Summarize each source in one labelled line."""
    lines = []
    for source, group in groupby(splits, lambda split: split["source"]):
        own = list(group)
        lags = [split["lag"] for split in own]
        lag = "unknown" if None in lags else sum(lags)
        states = ", ".join(sorted({split["state"] for split in own}))
        positions = [f"{split['split']} at {split['position']}".strip() for split in own if split["position"]]
        if len(positions) > _POSITIONS_SHOWN:
            positions[_POSITIONS_SHOWN:] = ["see `cleancut sources`"]
        lines.append(("source", "; ".join([f"{source}: {states}", f"lag {lag}", *positions])))
    return lines


def print_positions(positions: list[dict[str, Any]]) -> None:
    """Print the positions in an epoch."""
    rows = [(saved["source"], saved["split"], saved["position"], saved["records"]) for saved in positions]
    print_table(("SOURCE", "SPLIT", "POSITION", "RECORDS"), rows, numbers=("RECORDS",))
