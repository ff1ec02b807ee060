"""Mutants of full epochs, of repairs, and of the chunks that a restart reuses."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("sleepers-not-copied", caught_by="I98 I15", blind=False, workload="rewrites")
def sleepers_not_copied(patcher: Patcher) -> None:
    """A full epoch refers to the old packs of sleeping agents.

    A full epoch keeps the references of what is not in memory.
    """
    from participant.snapshots.packing import ChunkWriter

    patcher.method(ChunkWriter, "copy_of", lambda _: lambda self, ref: ref)


@mutant("woken-not-rebound", caught_by="I98 I15", blind=False, workload="rewrites")
def woken_not_rebound(patcher: Patcher) -> None:
    """An agent that wakes during a full epoch keeps its old packs."""
    from participant.snapshots.capture import Frozen

    patcher.method(Frozen, "copy_of", lambda _: lambda self, agent: None)


@mutant("old-files-kept", caught_by="I98 I15", blind=False, workload="rewrites")
def old_files_kept(patcher: Patcher) -> None:
    """The old sleeper files stay in use after a full epoch."""
    from participant.snapshots.filed import SleeperIndex

    patcher.method(SleeperIndex, "finish_copy", lambda _: lambda self, copies: setattr(self, "copying", None))


@mutant("layout-forgotten", caught_by="L6", blind=False, workload="rewrites")
def layout_forgotten(patcher: Patcher) -> None:
    """A restart uploads unchanged keyed state.

    A restart writes a keyed field with overlays again.
    """
    from participant.snapshots.reuse import LoadedAgent

    patcher.method(LoadedAgent, "saved_cells", lambda _: lambda self, damaged: {})


@mutant("damage-report-ignored", caught_by="L11", blind=False, workload="rewrites")
def damage_report_ignored(patcher: Patcher) -> None:
    """A graceful stop discards state that the store has lost.

    A participant shuts down without writing again what the store has lost.
    """
    from participant.runtime.cluster.hosting.scrubber import Scrubber

    patcher.method(Scrubber, "damage_reported", lambda _: lambda self, packs: None)
