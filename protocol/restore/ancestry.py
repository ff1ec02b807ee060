"""The ancestry of an incarnation, which tells a returning participant how much of its work survived. No I/O.

A rollback starts an incarnation from an epoch. Of the incarnation that took that epoch, only the work before the cut
survives. That incarnation also started from an epoch, and so on back to the start. Everything outside this lineage was
undone. If a returning participant's membership was undone, the input it acknowledged then is in no epoch, only in its
own log.

A rollback may rename agents (`protocol.restore.renames`), or even swap two names. A name is therefore unambiguous only
together with its incarnation.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from protocol.ids import ClusterIdentity


class Named(msgspec.Struct, frozen=True, array_like=True):
    """The agent renames with which an incarnation started."""

    incarnation: int
    base: int
    """The incarnation that it began from; 0: the start."""
    renames: tuple[tuple[str, str], ...] = ()
    """Agents whose name has changed: (name in the incarnation before, name in this one)."""


class LeftOut(msgspec.Struct, frozen=True, array_like=True):
    """Input excluded by a restore. It stays excluded in all later incarnations, whichever epoch they start from."""

    incarnation: int
    """The incarnation that the restore started."""
    epoch: int
    named: tuple[str, ...] = ()
    """Digests of idempotency keys (`protocol.restore.leaving_out.token_digest`).

    Empty: all input between epoch and restore.
    """
    through: tuple[tuple[str, int], ...] = ()
    """Without `named`: the position in each participant's log up to which the operator has seen the input.

    Later input is not excluded. A participant that is not listed has no such limit.
    """


class RecentRollback(msgspec.Struct, frozen=True, array_like=True):
    """A rollback whose undone side effects may still have to be reported."""

    incarnation: int
    """The incarnation that it started."""
    epoch: int
    started_at: int
    """Wall clock, ns."""


class Ancestry(msgspec.Struct, frozen=True, kw_only=True):
    """What one incarnation began from, as far as the ledger remembers."""

    incarnation: int
    through: tuple[tuple[int, int], ...] = ()
    """Ancestor incarnations, newest first, each with the epoch up to which its work survives."""
    known_from: int = 1
    """Nothing is known of incarnations before this one."""
    named: tuple[Named, ...] = ()
    """How the remembered incarnations began, also those that failed; empty if no agent was ever renamed."""
    identity: str = ""
    """The cluster's identity; "": a build without identities began it."""
    replies_unknown: bool = False
    """The rollback goes back past a committed epoch or a `cleancut recover`, so nobody knows which of the replayed
    calls were answered."""
    left_out: tuple[LeftOut, ...] = ()
    last_restore: int = 0
    """The newest incarnation that an operator's restore has begun, as opposed to crash recovery; 0 if none is known."""
    recent_rollbacks: tuple[RecentRollback, ...] = ()
    """The last rollback, and those of the hour before it."""

    def undone(self, incarnation: int, epoch: int) -> bool:
        """Whether rollbacks have undone a membership as a whole; False also if that is not known.

        Args:
            incarnation: The incarnation in which the membership started.
            epoch: Newest epoch that had been started by then. Later ones have the member.
        """
        if not self.known_from <= incarnation < self.incarnation:
            return False
        return next((until for ancestor, until in self.through if ancestor == incarnation), 0) <= epoch

    def undone_at(self, incarnation: int, epoch: int) -> int | None:
        """The wall time of the newest recent rollback that went back past a turn, if there is one.

        Args:
            incarnation: The incarnation in which the turn ran.
            epoch: Newest epoch that had been started by then.
        """
        past = (one for one in self.recent_rollbacks if one.incarnation > incarnation and one.epoch <= epoch)
        return max((rollback.started_at for rollback in past), default=None)

    def links(self) -> dict[int, tuple[int, int]]:
        """`through` in the form in which the history keeps it (`protocol.history.records.Links`)."""
        line = [self.incarnation, *(incarnation for incarnation, _ in self.through)]
        links = dict(zip(line, self.through, strict=False))
        if self.known_from == 1 < line[-1]:
            links[line[-1]] = (0, 0)
        return links

    def first_name(self, agent: str) -> str:
        """Return an agent's original name, from which its step and message positions derive.

        Args:
            agent: The agent's name now.
        """
        begun = {entry.incarnation: entry for entry in self.named}
        for ancestor in _lineage(self.incarnation, begun):
            agent = _name_before(begun, ancestor, agent)
        return agent

    def current_name(self, agent: str, incarnation: int) -> str:
        """Translate an agent's name from another incarnation to this one. Unchanged if no rename is known.

        Args:
            agent: The agent's name in the other incarnation.
            incarnation: The other incarnation.
        """
        begun = {entry.incarnation: entry for entry in self.named}
        own_lineage = _lineage(self.incarnation, begun)
        other_lineage = _lineage(incarnation, begun)
        shared = next((ancestor for ancestor in other_lineage if ancestor in own_lineage), None)
        if shared is None:
            return agent
        for ancestor in other_lineage[: other_lineage.index(shared)]:
            agent = _name_before(begun, ancestor, agent)
        for ancestor in reversed(own_lineage[: own_lineage.index(shared)]):
            agent = dict(_renames(begun, ancestor)).get(agent, agent)
        return agent


def identity_of(ancestry: Ancestry | None, name: str) -> ClusterIdentity:
    """A cluster's identity, from which its ids and tokens are derived.

    Args:
        ancestry: Of any of its incarnations; None: it is not known yet.
        name: The cluster's name. It takes the identity's place if the cluster has none.
    """
    return ClusterIdentity((ancestry and ancestry.identity) or name)


def _lineage(incarnation: int, begun: Mapping[int, Named]) -> list[int]:
    """Return an incarnation and its ancestors, ending with 0 (the start) if the ledger remembers that far."""
    lineage = [incarnation]
    while (entry := begun.get(lineage[-1])) is not None:
        lineage.append(entry.base)
    if lineage[-1] == 1:
        lineage.append(0)
    return lineage


def _name_before(begun: Mapping[int, Named], incarnation: int, agent: str) -> str:
    return next((old for old, new in _renames(begun, incarnation) if new == agent), agent)


def _renames(begun: Mapping[int, Named], incarnation: int) -> tuple[tuple[str, str], ...]:
    entry = begun.get(incarnation)
    return () if entry is None else entry.renames
