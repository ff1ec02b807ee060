"""Checks that a manifest has the sessions, agents and channels that its epoch started with (invariant I7)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.epochs.manifest import Manifest


class StartedWith(NamedTuple):
    """The membership when the first replica applied the epoch's start entry."""

    topology: int
    incarnation: int
    sessions: dict[str, int]
    agents: dict[str, tuple[str, ...]]
    channels: tuple[tuple[str, str], ...]


def check_membership(started: StartedWith, manifest: Manifest) -> None:
    """Check one manifest.

    Raises:
        Violation: I7.
    """
    epoch = manifest.epoch
    sessions = {member.participant: member.session for member in manifest.members}
    if sessions != started.sessions:
        raise Violation("I7", f"epoch {epoch} started with sessions {started.sessions}, its manifest names {sessions}")
    agents = {member.participant: tuple(member.agents) for member in manifest.members}
    if agents != started.agents:
        raise Violation("I7", f"epoch {epoch} started with agents {started.agents}, its manifest names {agents}")
    channels = tuple((channel.source, channel.target) for channel in manifest.channels)
    if channels != started.channels:
        raise Violation("I7", f"epoch {epoch} started with channels {started.channels}, its manifest names {channels}")
    if (manifest.topology, manifest.incarnation) != (started.topology, started.incarnation):
        raise Violation("I7", f"epoch {epoch}: topology or incarnation is not the one of its start")
