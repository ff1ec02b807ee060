"""Mutants of incremental snapshots, which write only what has changed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader import assembler
from coordinator.leader.known_objects import KnownObjects
from participant.agents.hosting.host import AgentHost
from participant.snapshots import capture, objects, table
from participant.snapshots.agents import FrozenAgent
from protocol.epochs.manifest import LocalSnapshot

if TYPE_CHECKING:
    from collections.abc import Generator

    from protocol.epochs.layers import Patch
    from simulations.world.patcher import Patcher


def repeated_despite_messages(patcher: Patcher) -> None:
    """A snapshot is reported again although messages are in flight."""
    patcher.method(objects, "channels_quiet", lambda _: lambda old, new: True)


def never_repeated(patcher: Patcher) -> None:
    """An idle participant writes a snapshot in each epoch."""
    patcher.method(capture, "is_reusable", lambda _: lambda old, new, *, timed: False)


def timers_do_not_age(patcher: Patcher) -> None:
    """Timers in a reused snapshot are measured from the new cut."""
    patcher.method(LocalSnapshot, "timers_age", lambda _: lambda self, agent: 0)


def patch_empty(patcher: Patcher) -> None:
    """A patch copies the old record."""

    def copy(old: bytes, new: bytes) -> Generator[None, None, Patch]:
        yield
        return ((0, len(old)),)

    patcher.method(table, "make_patch", lambda _: copy)


def table_not_stored(patcher: Patcher) -> None:
    """The manifest is stored without its member table."""
    patcher.method(assembler, "member_table", lambda _: lambda members: b"")


def head_believed(patcher: Patcher) -> None:
    """The leader trusts a session's first report without reading its snapshot."""
    patcher.method(KnownObjects, "_is_trusted", lambda _: lambda self, member: True)


def head_forgotten(patcher: Patcher) -> None:
    """The leader rereads unchanged snapshots in every epoch."""
    patcher.method(KnownObjects, "_is_trusted", lambda _: lambda self, member: False)


def busy_overlooked(patcher: Patcher) -> None:
    """A cut looks only at agents that have begun a turn since the last one."""
    patcher.method(FrozenAgent, "unsettled", lambda _: False)
    patcher.method(AgentHost, "touch", lambda _: lambda self: None)
