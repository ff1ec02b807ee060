"""Batches the members' requests to release surplus shards into one ledger entry.

When a host joins, many members each have a few shards too many. A release takes two epochs of the whole cluster
(`coordinator.ledger.handovers`), so the leader waits until every member with a surplus has asked. A member whose
shards are busy delays the others by at most `REBALANCE_WAIT_NS`, and is part of a later batch.

A request is valid for one topology. Its member repeats it after each new topology and each registration, so neither
a dropped request nor a leader change loses anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.ledger.commands import RebalanceCommand, ReleaseNote, command_bytes
from protocol.ids import Instant
from protocol.limits import COMMAND_BYTES_MAX, REBALANCE_WAIT_NS
from protocol.shards import EvenShares

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext

_BATCH_BYTES: Final = COMMAND_BYTES_MAX - 1024


class Rebalancing:
    """The release requests that one leader has not proposed yet."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._topology = 0
        self._requests: dict[int, ReleaseNote] = {}
        """By session, for the topology with version `_topology`."""
        self._expected: set[int] = set()
        """Sessions that have a surplus in that topology and have not asked yet."""
        self.due: Instant | None = None
        """When to stop waiting for them. A new topology does not postpone it, or churn could starve a release."""

    def requested(self, note: ReleaseNote, now: Instant) -> None:
        """Add a request for the current topology."""
        topology = self._context.ledger.state.topology
        if self._topology != topology.version:
            self._topology = topology.version
            self._requests.clear()
            staying = [member for member in topology.members if not member.leaving]
            shares = EvenShares(staying)
            self._expected = {
                member.session for member in staying if shares.has_surplus(member) and not member.releasing
            }
        self._requests[note.session] = note
        self._expected.discard(note.session)
        if self.due is None:
            self.due = Instant(now + REBALANCE_WAIT_NS)

    def reconcile(self, now: Instant) -> None:
        """Propose the batch once it is complete or overdue. It is split only if it exceeds the size of an entry."""
        if self.due is None or (self._expected and now < self.due):
            return
        context = self._context
        if self._topology != context.ledger.state.topology.version:
            self._requests.clear()
        while self._requests:
            first = str(min(self._requests))
            if context.proposals.full or context.proposals.busy("rebalance", first):
                return
            context.propose(
                ("rebalance", first), RebalanceCommand(topology=self._topology, releases=self._take_batch())
            )
        self.due = None

    def _take_batch(self) -> tuple[ReleaseNote, ...]:
        batch: list[ReleaseNote] = []
        size = 0
        for session in sorted(self._requests):
            size += command_bytes(self._requests[session])
            if batch and size > _BATCH_BYTES:
                break
            batch.append(self._requests.pop(session))
        return tuple(batch)
