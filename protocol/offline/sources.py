"""Reads the positions of sources from a committed epoch."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.offline.reader import EpochReader
from protocol.sources import READER_KIND_PREFIX

if TYPE_CHECKING:
    from protocol.epochs.manifest import Manifest
    from protocol.ports import ObjectStore


class SavedPosition(msgspec.Struct):
    """How far an epoch has read one split."""

    source: str
    split: str
    """Empty for a queue."""
    position: str
    """A restore continues after this position."""
    records: int
    """Records that were read."""


class SavedPositions(msgspec.Struct):
    """The positions in one epoch."""

    sources: list[SavedPosition]
    """By source and split."""


def positions_in(store: ObjectStore, manifest: Manifest) -> SavedPositions:
    """Return the positions. Blocks."""
    reader = EpochReader(store, manifest)
    positions = []
    for agent in reader.on_demand_agents(READER_KIND_PREFIX):
        state = reader.state(agent).fields
        if state.keys() >= {"split", "position", "records"} and state["position"] is not None:
            source = agent.removeprefix(READER_KIND_PREFIX).partition("/")[0]
            positions.append(SavedPosition(source, state["split"], str(state["position"]), state["records"]))
    return SavedPositions(positions)
