"""The agents of a participant that shut down gracefully are *suspended* until a participant *resumes* them.

They are stored in the participant's last local snapshot. It ran no turn after that cut and no message was in flight to
it, so the snapshot is consistent with every later cut. Each later manifest references it alongside the members'
snapshots.

The same holds for shards that a member has released, while its other agents ran on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.epochs.manifest import LeftAt, LocalSnapshot, ManifestMember
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from protocol.envelope import Envelope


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
    """Agents that may still need the participant's effect ledger; None means all. The others can resume without it."""
    shards: Shards = NO_SHARDS
    bound: Shards = NO_SHARDS
    """Shards with agents that need an effect ledger which only this participant has. They wait for it as named agents
    do."""
    release: int = 0
    """If the participant has stayed and only released shards: a number that no session has."""
    emptied: bool | msgspec.UnsetType = msgspec.UNSET
    """It released all its shards. The snapshot alone would then suggest that it has left (`kept_with`)."""

    @property
    def key(self) -> int:
        """A unique id among suspended parts."""
        return self.release or self.session

    def holds(self, agent: str) -> bool:
        """Whether an agent is suspended here, by its name or by its shard."""
        return agent in self.shards or agent in self.agents

    def row(self) -> ManifestMember:
        """Return the manifest row. It has a distinct name, because the participant may have rejoined."""
        return ManifestMember(
            participant=f"{self.participant[:36]}.left-{self.key}",
            session=self.session,
            snapshot=self.snapshot,
            agents=self.agents,
            shards=self.shards or msgspec.UNSET,
            left=LeftAt(epoch=self.epoch, started_at=self.started_at, emptied=self.emptied),
        )

    def without(self, agents: Collection[str], shards: Shards = NO_SHARDS) -> SuspendedPart | None:
        """What stays suspended when these agents and shards are resumed; None: nothing."""
        gone = frozenset(agents)
        rest = tuple(agent for agent in self.agents if agent not in gone)
        left = self.shards - shards
        return msgspec.structs.replace(self, agents=rest, shards=left) if rest or left else None


def kept_with(snapshot: LocalSnapshot, row: ManifestMember | None) -> Callable[[Envelope], bool]:
    """Return a predicate for the snapshot's unrouted messages that remain suspended.

    A message stays with its sender, so that it is sent before that agent's next one. Any other moves with the first
    agents that are resumed, or with the member that has stayed.

    Args:
        snapshot: The local snapshot.
        row: What is still suspended, or None if nothing is.
    """
    if row is None:
        return lambda _: False
    had = snapshot.shards or NO_SHARDS
    shards = row.shards or NO_SHARDS
    has_everything = not had - shards and len(row.agents) == sum(agent.id not in had for agent in snapshot.agents)
    if has_everything and not (row.left and row.left.emptied):
        return lambda _: True
    senders = frozenset(row.agents)
    return lambda message: message.source in senders or message.source in shards
