"""Mutants of incremental snapshots, which write only what has changed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader import assembler
from coordinator.leader.known_objects import KnownObjects
from participant.agents.hosting.host import AgentHost
from participant.snapshots import capture, objects, table
from participant.snapshots.agents import FrozenAgent
from protocol.epochs.manifest import LocalSnapshot
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from collections.abc import Generator

    from protocol.epochs.layers import Patch
    from simulations.world.patcher import Patcher


@mutant("repeated-wrongly", caught_by="I1", faults=(), world=setups.SELDOM)
def repeated_despite_messages(patcher: Patcher) -> None:
    """A snapshot is reported again although messages are in flight."""
    patcher.method(objects, "channels_quiet", lambda _: lambda old, new: True)


@mutant("never-repeated", caught_by="L6")
def never_repeated(patcher: Patcher) -> None:
    """An idle participant writes a snapshot in each epoch."""
    patcher.method(capture, "is_reusable", lambda _: lambda old, new, *, timed: False)


@mutant("timers-do-not-age", caught_by="I39")
def timers_do_not_age(patcher: Patcher) -> None:
    """Timers in a reused snapshot are measured from the new cut."""
    patcher.method(LocalSnapshot, "timers_age", lambda _: lambda self, agent: 0)


@mutant("patch-empty", caught_by="I26", workload="growth")
def patch_empty(patcher: Patcher) -> None:
    """A patch copies the old record."""

    def copy(old: bytes, new: bytes) -> Generator[None, None, Patch]:
        yield
        return ((0, len(old)),)

    patcher.method(table, "make_patch", lambda _: copy)


@mutant("table-not-stored", caught_by="I12")
def table_not_stored(patcher: Patcher) -> None:
    """A manifest is stored without its member table."""
    patcher.method(assembler, "member_table", lambda _: lambda members: b"")


@mutant("head-believed", caught_by="I12", world={"bucket": True})
def head_believed(patcher: Patcher) -> None:
    """The leader trusts a session's first report without reading its snapshot."""
    patcher.method(KnownObjects, "_is_trusted", lambda _: lambda self, member: True)


@mutant("head-forgotten", caught_by="L6", world={"bucket": True})
def head_forgotten(patcher: Patcher) -> None:
    """The leader rereads unchanged snapshots in every epoch."""
    patcher.method(KnownObjects, "_is_trusted", lambda _: lambda self, member: False)


@mutant("busy-overlooked", caught_by="I26")
def busy_overlooked(patcher: Patcher) -> None:
    """A cut looks only at agents that have begun a turn."""
    patcher.method(FrozenAgent, "unsettled", lambda _: False)
    patcher.method(AgentHost, "touch", lambda _: lambda self: None)


@mutant("repeated-wrongly-seen", caught_by="P1", blind=False, faults=(), world=setups.SELDOM)
def repeated_wrongly_seen(patcher: Patcher) -> None:
    """A snapshot is reused despite in-flight messages, with cut validation enabled."""
    repeated_despite_messages(patcher)
