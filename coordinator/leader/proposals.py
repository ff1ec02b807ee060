"""Tracks the commands that the leader has proposed and the ledger has not yet applied.

Each proposal has an id (client, number) and a *slot*, a key for its subject. A slot holds one proposal at a time, and
callers batch whatever arrives meanwhile. An attempt that is refused, or whose outcome is unknown, is retried with the
same id after `PROPOSAL_RETRY_NS`. The ledger applies each id once, so nothing is lost or duplicated.

The ledger remembers a limited window of results, and rejects older ids. A proposal therefore waits while it is a full
window ahead of the oldest pending one.

Losing leadership drops all proposals. One that is in flight may still be applied, but only before the next leader's
`LeadCommand`. After that the ledger rejects its term.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import TypeAlias

import msgspec

from coordinator.leader.ages import Spacing
from coordinator.leader.events import EpochTriggered, Propose, RestoreRequested
from coordinator.ledger import Command, CommandId
from protocol.ids import Instant
from protocol.limits import LEDGER_RESULTS_REMEMBERED_MAX, PROPOSAL_RETRY_NS, PROPOSALS_IN_FLIGHT_MAX

Slot: TypeAlias = tuple[str, ...]
"""The command kind, followed by whatever distinguishes concurrent proposals of that kind."""


class Proposal(msgspec.Struct, kw_only=True):
    """One pending command."""

    slot: Slot
    command: Command
    request: str
    """The request to answer with the result; "" if there is none."""
    spacing: Spacing | None = None
    again: EpochTriggered | RestoreRequested | None = None
    """The request to evaluate again if another entry overtakes the command."""
    retry_at: Instant | None = None
    """None while an attempt is in progress."""


class Proposals:
    """One leader's pending commands."""

    def __init__(self, client: str) -> None:
        self._client = client
        self._number = 0
        self._by_number: dict[int, Proposal] = {}
        self._slots: dict[Slot, int] = {}

    def __len__(self) -> int:
        return len(self._by_number)

    @property
    def full(self) -> bool:
        """Whether too many are pending. Only high-volume command kinds check this."""
        return len(self._by_number) >= PROPOSALS_IN_FLIGHT_MAX

    def busy(self, *slot: str) -> bool:
        """Whether a proposal is pending in this slot."""
        return slot in self._slots

    def put(
        self,
        slot: Slot,
        command: Command,
        *,
        term: int,
        request: str = "",
        spacing: Spacing | None = None,
        again: EpochTriggered | RestoreRequested | None = None,
    ) -> list[Propose]:
        """Assign the command's id and term, and propose it unless it has to wait. Its slot must be free."""
        assert slot not in self._slots, slot
        self._number += 1
        oldest = next(iter(self._by_number), self._number)  # numbers grow, so the first entry is the oldest
        # `done` lets the ledger drop the results that precede the oldest pending command.
        command = msgspec.structs.replace(command, id=(self._client, self._number), done=oldest - 1, term=term)
        self._by_number[self._number] = Proposal(
            slot=slot, command=command, request=request, spacing=spacing, again=again
        )
        self._slots[slot] = self._number
        if self._number - oldest >= LEDGER_RESULTS_REMEMBERED_MAX:
            self._by_number[self._number].retry_at = Instant(0)
            return []
        return [Propose(command=command, spacing=spacing)]

    def _in_window(self) -> Iterator[Proposal]:
        end = next(iter(self._by_number)) + LEDGER_RESULTS_REMEMBERED_MAX
        return takewhile(lambda proposal: proposal.command.id[1] < end, self._by_number.values())

    def applied(self, id_: CommandId) -> Proposal | None:
        """Remove and return the proposal with this id. None if it is another client's, or a duplicate."""
        if id_[0] != self._client:
            return None
        proposal = self._by_number.pop(id_[1], None)
        if proposal is not None:
            del self._slots[proposal.slot]
        return proposal

    def attempt_failed(self, id_: CommandId, now: Instant) -> None:
        """An attempt was refused, or its outcome is unknown: try again after a while."""
        proposal = self._by_number.get(id_[1]) if id_[0] == self._client else None
        if proposal is not None:
            proposal.retry_at = Instant(now + PROPOSAL_RETRY_NS)

    def retries(self, now: Instant) -> list[Propose]:
        """The attempts that are due."""
        if not self._by_number:
            return []  # the usual case, and this is asked at each event
        due = [proposal for proposal in self._in_window() if proposal.retry_at is not None and proposal.retry_at <= now]
        for proposal in due:
            proposal.retry_at = None
        return [Propose(command=proposal.command, spacing=proposal.spacing) for proposal in due]

    def next_retry(self) -> Instant | None:
        """When `retries` will have something."""
        if not self._by_number:
            return None
        return min((proposal.retry_at for proposal in self._in_window() if proposal.retry_at is not None), default=None)

    def clear(self) -> list[str]:
        """Drop all; returns the requests that get no result."""
        requests = [proposal.request for proposal in self._by_number.values() if proposal.request]
        self._by_number.clear()
        self._slots.clear()
        return requests
