"""The leader's commands on their way through the log.

Each proposal has an id (client, number), which it keeps over all attempts, and a *slot*, which says what it is about. A slot
holds one proposal at a time. Whatever arrives meanwhile is gathered for the next one. If an attempt was refused, or its outcome
is unknown, it is made again after `PROPOSAL_RETRY_NS` with the same id. The ledger applies an id once, so nothing is lost or
done twice.

The ledger remembers a limited number of results, and refuses all ids before them. So a proposal waits while it is that far
ahead of the oldest one without a result.

When leadership is lost all proposals are dropped. One that was on its way may still be applied, but only before the
next leader's `LeadCommand`. After that the ledger refuses its term.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from coordinator.leader.ages import Spacing
from coordinator.leader.events import EpochTriggered, Propose, RestoreRequested
from coordinator.ledger import Command
from protocol.ids import Instant
from protocol.limits import LEDGER_RESULTS_REMEMBERED_MAX, PROPOSAL_RETRY_NS, PROPOSALS_IN_FLIGHT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.ledger import CommandId

Slot: TypeAlias = tuple[str, ...]
"""The kind, followed by whatever tells apart proposals of this kind that may be on their way together."""


class Proposal(msgspec.Struct, kw_only=True):
    """One command on its way."""

    slot: Slot
    command: Command
    request: str
    """The request to answer with the result; "" if there is none."""
    spacing: Spacing | None = None
    again: EpochTriggered | RestoreRequested | None = None
    """That request, if it is to be taken anew when another entry overtakes the command."""
    retry_at: Instant | None = None
    """None while an attempt is under way."""


class Proposals:
    """All of one leader's commands that are on their way."""

    def __init__(self, client: str) -> None:
        self._client = client
        self._number = 0
        self._by_number: dict[int, Proposal] = {}
        self._slots: dict[Slot, int] = {}

    def __len__(self) -> int:
        return len(self._by_number)

    @property
    def full(self) -> bool:
        """Too many are on their way. The kinds that come in masses have to wait; the others are few."""
        return len(self._by_number) >= PROPOSALS_IN_FLIGHT_MAX

    def busy(self, *slot: str) -> bool:
        """A proposal of this slot is on its way."""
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
        """Fill in the command's head, and propose it unless it has to wait. Its slot must be free."""
        assert slot not in self._slots, slot
        self._number += 1
        oldest = next(iter(self._by_number), self._number)  # numbers grow, so the first entry is the oldest
        # Nobody needs the results of commands before the oldest one that is on its way.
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
        return takewhile(lambda each: each.command.id[1] < end, self._by_number.values())

    def applied(self, id_: CommandId) -> Proposal | None:
        """The proposal with this id, which now has its result. None: it is another client's, or had its result before."""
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
        due = [each for each in self._in_window() if each.retry_at is not None and each.retry_at <= now]
        for proposal in due:
            proposal.retry_at = None
        return [Propose(command=proposal.command, spacing=proposal.spacing) for proposal in due]

    def next_retry(self) -> Instant | None:
        """When `retries` will have something."""
        if not self._by_number:
            return None
        return min((each.retry_at for each in self._in_window() if each.retry_at is not None), default=None)

    def clear(self) -> list[str]:
        """Drop all; returns the requests that get no result."""
        requests = [each.request for each in self._by_number.values() if each.request]
        self._by_number.clear()
        self._slots.clear()
        return requests
