"""Which earlier incarnations still count, so that a participant that was away can tell what is left of its work. Pure.

A rollback begins an incarnation from an epoch. Of the incarnation in which that epoch was taken, only what lies before its cut still
counts. That incarnation began from an epoch, too, and so on back to the start: a line of incarnations, each up to one epoch. Everything
else was undone. If a participant comes back and its membership was undone, no epoch has the input that it acknowledged then: only its own
log does.

A rollback may give agents other names (`protocol.restore.renames`), and two agents may even exchange theirs. So a name is only clear
together with its incarnation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.ids import ClusterIdentity

if TYPE_CHECKING:
    from collections.abc import Mapping


class Named(msgspec.Struct, frozen=True, array_like=True):
    """What agents are called in one incarnation."""

    incarnation: int
    base: int
    """The incarnation that it began from; 0: the start."""
    renames: tuple[tuple[str, str], ...] = ()
    """Agents whose name has changed: (name in the incarnation before, name in this one)."""


class LeftOut(msgspec.Struct, frozen=True, array_like=True):
    """Input that a restore has left out. It stays so in all later incarnations, whichever epoch they begin from."""

    incarnation: int
    """The one that the restore began."""
    epoch: int
    named: tuple[str, ...] = ()
    """Digests of tokens (`protocol.restore.leaving_out.short`). Empty: all that was taken between the epoch and the restore."""


class Ancestry(msgspec.Struct, frozen=True, kw_only=True):
    """What one incarnation began from, as far as the ledger remembers."""

    incarnation: int
    through: tuple[tuple[int, int], ...] = ()
    """Earlier incarnations that still count, newest first, each with the epoch up to whose cut it does."""
    known_from: int = 1
    """Nothing is known of incarnations before this one."""
    named: tuple[Named, ...] = ()
    """How the remembered incarnations began, also those that failed; empty if no agent was ever renamed."""
    identity: str = ""
    """The cluster's identity; "": a build without identities began it."""
    replies_unknown: bool = False
    """It goes back behind a `cleancut recover`. So no coordinator knows which of the calls that come again were answered."""
    left_out: tuple[LeftOut, ...] = ()
    last_restore: int = 0
    """The newest incarnation that an operator's restore has begun, as opposed to crash recovery; 0 if none is known."""

    def undone(self, incarnation: int, epoch: int) -> bool:
        """Whether rollbacks have undone a membership as a whole; False also if that is not known.

        Args:
            incarnation: In which it began.
            epoch: Newest epoch that had been started by then. Later ones have the member.
        """
        if not self.known_from <= incarnation < self.incarnation:
            return False
        return next((until for each, until in self.through if each == incarnation), 0) <= epoch

    def links(self) -> dict[int, tuple[int, int]]:
        """`through` in the form in which the history keeps it (`protocol.history.records.Links`)."""
        line = [self.incarnation, *(incarnation for incarnation, _ in self.through)]
        links = dict(zip(line, self.through, strict=False))
        if self.known_from == 1 < line[-1]:
            links[line[-1]] = (0, 0)
        return links

    def first_name(self, agent: str) -> str:
        """The name that an agent had when it began for the first time. The positions of its steps and messages are derived from it.

        Args:
            agent: Its name now.
        """
        begun = {each.incarnation: each for each in self.named}
        for each in _line(self.incarnation, begun):
            agent = _name_before(begun, each, agent)
        return agent

    def called(self, agent: str, incarnation: int) -> str:
        """The name in this incarnation of an agent from another one; the same name if nothing else is known.

        Args:
            agent: Its name there.
            incarnation: The other one.
        """
        begun = {each.incarnation: each for each in self.named}
        here = _line(self.incarnation, begun)
        back = _line(incarnation, begun)
        shared = next((each for each in back if each in here), None)
        if shared is None:
            return agent
        for each in back[: back.index(shared)]:
            agent = _name_before(begun, each, agent)
        for each in reversed(here[: here.index(shared)]):
            agent = dict(_renames(begun, each)).get(agent, agent)
        return agent


def identity_of(ancestry: Ancestry | None, name: str) -> ClusterIdentity:
    """A cluster's identity, from which its ids and tokens are derived.

    Args:
        ancestry: Of any of its incarnations; None: it is not known yet.
        name: The cluster's name. It takes the identity's place if the cluster has none.
    """
    return ClusterIdentity((ancestry and ancestry.identity) or name)


def _line(incarnation: int, begun: Mapping[int, Named]) -> list[int]:
    """An incarnation, the one that it began from, and so on. It ends with 0, the start, if the ledger remembers that far."""
    found = [incarnation]
    while (each := begun.get(found[-1])) is not None:
        found.append(each.base)
    if found[-1] == 1:
        found.append(0)
    return found


def _name_before(begun: Mapping[int, Named], incarnation: int, agent: str) -> str:
    return next((old for old, new in _renames(begun, incarnation) if new == agent), agent)


def _renames(begun: Mapping[int, Named], incarnation: int) -> tuple[tuple[str, str], ...]:
    each = begun.get(incarnation)
    return () if each is None else each.renames
