"""Per-shard facts that apply to each on-demand agent that is created in the shard. No I/O.

A *note* is either `RENEWED` or the name of an unreachable effect ledger (`participant.effects.coverage`). Notes are
saved in epochs, and move with their shards. An agent that is in no epoch may still have run before, on a host that
failed. Then only its shard's note shows that its steps are in doubt.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from participant.effects.coverage import MANY
from protocol.limits import LEDGERS_CARRIED_MAX
from protocol.shards import NO_SHARDS, Shards

RENEWED: Final = "renewed"
"""Agents of the shard were deleted, so a new agent may reuse the name of an earlier one."""


class ShardNotes:
    """Notes, each with the shards that it is about."""

    def __init__(self) -> None:
        self.all: dict[str, Shards] = {}
        """Replaced at each change, so a cut need not copy it."""

    def add(self, note: str, shards: Shards) -> None:
        """Attach a note to these shards."""
        if note != RENEWED and note not in self.all and len(self.all) >= LEDGERS_CARRIED_MAX:
            note = MANY
        if shards:
            self.all = {**self.all, note: self.all.get(note, NO_SHARDS) | shards.naming(())}

    def extend(self, notes: Mapping[str, Shards]) -> None:
        """Add the notes of shards that have moved here."""
        for note, shards in notes.items():
            self.add(note, shards)

    def drop(self, gone: Shards) -> None:
        """Forget the notes of shards that have left."""
        self.all = {note: left for note, shards in self.all.items() if (left := shards - gone)}

    def renewed(self, agent: str) -> bool:
        """Whether there may have been another agent of this name."""
        return agent in self.all.get(RENEWED, NO_SHARDS)

    def ledgers(self, agent: str) -> list[str]:
        """The unreachable effect ledgers that may have steps of this new agent."""
        return [note for note, shards in self.all.items() if note != RENEWED and agent in shards]
