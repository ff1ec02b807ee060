"""Mutants of full epochs, of repairs, and of the chunks that a restart reuses."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def sleepers_not_copied(patcher: Patcher) -> None:
    """A full epoch keeps the references of what is not in memory."""
    from participant.snapshots.packing import ChunkWriter

    patcher.method(ChunkWriter, "copy_of", lambda _: lambda self, ref: ref)


def woken_not_rebound(patcher: Patcher) -> None:
    """An agent that wakes during a full epoch keeps building on the old packs."""
    from participant.snapshots.capture import Frozen

    patcher.method(Frozen, "copy_of", lambda _: lambda self, agent: None)


def old_files_kept(patcher: Patcher) -> None:
    """After a full epoch, the old sleeper files stay in use."""
    from participant.snapshots.filed import SleeperIndex

    patcher.method(SleeperIndex, "finish_copy", lambda _: lambda self, copies: setattr(self, "copying", None))


def layout_forgotten(patcher: Patcher) -> None:
    """A restart writes a keyed field with overlays again."""
    from participant.snapshots.reuse import LoadedAgent

    patcher.method(LoadedAgent, "saved_cells", lambda _: lambda self, damaged: {})


def damage_report_ignored(patcher: Patcher) -> None:
    """A participant shuts down without writing again what the store has lost."""
    from participant.runtime.cluster.hosting.scrubber import Scrubber

    patcher.method(Scrubber, "damage_reported", lambda _: lambda self, packs: None)
