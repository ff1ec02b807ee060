"""What shards remember for the agents that begin in them. Epochs keep these notes, and they move with the shards. Pure.

A note is `RENEWED`, or the name of an effect ledger that cannot be asked here (`participant.effects.reach`). An agent
that no epoch holds may have begun before, at a host that is lost. Then only its shard knows that its steps are in doubt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.effects.reach import MANY
from protocol.limits import LEDGERS_CARRIED_MAX
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Mapping

RENEWED: Final = "renewed"
"""Agents of the shard have ended for good, so a new one may have the name of an earlier one."""


class ShardNotes:
    """Notes, each with the shards that it is about."""

    def __init__(self) -> None:
        self.all: dict[str, Shards] = {}
        """Replaced at each change, so a cut need not copy it."""

    def add(self, note: str, shards: Shards) -> None:
        """Note something about these shards."""
        if note != RENEWED and note not in self.all and len(self.all) >= LEDGERS_CARRIED_MAX:
            note = MANY
        if shards:
            self.all = {**self.all, note: self.all.get(note, NO_SHARDS) | shards.naming(())}

    def extend(self, notes: Mapping[str, Shards]) -> None:
        """Add the notes of shards that have come."""
        for note, shards in notes.items():
            self.add(note, shards)

    def drop(self, gone: Shards) -> None:
        """Forget the notes of shards that have left."""
        self.all = {note: left for note, shards in self.all.items() if (left := shards - gone)}

    def renewed(self, agent: str) -> bool:
        """Whether there may have been another agent of this name."""
        return agent in self.all.get(RENEWED, NO_SHARDS)

    def ledgers(self, agent: str) -> list[str]:
        """Effect ledgers that may know of steps of an agent that begins."""
        return [note for note, shards in self.all.items() if note != RENEWED and agent in shards]
