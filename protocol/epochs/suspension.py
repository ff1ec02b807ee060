"""Agents of a participant that has left in order. They are *suspended* until a participant *resumes* them. Pure.

The participant's last local snapshot holds them. It ran no turn after that cut, and nothing was on its way to it. So the
snapshot fits every later cut, and each later manifest names it beside those of the members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.epochs.manifest import LeftAt, ManifestMember

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import LocalSnapshot


class SuspendedPart(msgspec.Struct, frozen=True, kw_only=True):
    """The last local snapshot of a participant that has left, and its agents that nobody has resumed yet."""

    participant: str
    session: int
    epoch: int
    started_at: int
    """Wall clock of that epoch, ns."""
    snapshot: str
    """Digest of the local snapshot."""
    agents: tuple[str, ...]
    """Sorted. Empty if the participant had no agents, but held messages for others."""
    fresh: int = 0
    fresh_of: tuple[tuple[str, int], ...] = ()
    """See `protocol.members.Member`."""
    need_ledger: tuple[str, ...] | None = None
    """Agents that may still ask the participant's effect ledger for a step; None: all. The others can go on without it."""

    def row(self) -> ManifestMember:
        """As a manifest names it. The participant may be a member again, so the row has a name of its own."""
        return ManifestMember(
            participant=f"{self.participant[:36]}.left-{self.session}",
            session=self.session,
            snapshot=self.snapshot,
            agents=self.agents,
            left=LeftAt(epoch=self.epoch, started_at=self.started_at),
        )

    def without(self, agents: Collection[str]) -> SuspendedPart | None:
        """What stays suspended when these agents are resumed; None: nothing."""
        gone = frozenset(agents)
        rest = tuple(agent for agent in self.agents if agent not in gone)
        return msgspec.structs.replace(self, agents=rest) if rest else None


def kept_with(snapshot: LocalSnapshot, agents: Collection[str] | None) -> Callable[[Envelope], bool]:
    """Tells which unrouted messages of a snapshot still wait in it.

    A message stays with its sender, so that it is sent before that agent's next one. Any other goes on with the first
    agents that are resumed.

    Args:
        snapshot: The local snapshot.
        agents: Its agents that are still suspended; None: nothing of it is.
    """
    if agents is None:
        return lambda _: False
    if len(agents) == len(snapshot.agents):
        return lambda _: True
    senders = frozenset(agents)
    return lambda message: message.source in senders
