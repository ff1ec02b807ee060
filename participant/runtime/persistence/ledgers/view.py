"""Queries over an effect ledger's in-memory entries and its archive, without loading the archive.

An entry records one step or question. Its ``closed_after`` is the newest epoch that could replay it, or -1 while its
turn has not committed.
"""

from __future__ import annotations

import heapq
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.agents.replay.history import is_dormant
from participant.effects.backend import by_time
from participant.effects.documents import cursor
from participant.effects.entries import Entry, Kind, State
from protocol.limits import CONSULT_ROWS_MAX, UNDONE_LOADED_BYTES_MAX, UNDONE_LOADED_MAX

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Iterator, Mapping

    from participant.runtime.persistence.ledgers.archive import Archive
    from protocol.control.operator_requests import Cursor

_LAST: Final = 2**63 - 1


class Selection(NamedTuple):
    """The entries that a query needs, so that a ledger on a server need not send the others."""

    agent: str = ""
    """Only those of this agent; empty: of all agents."""
    before: Cursor | None = None
    steps: int | None = None
    """Only the newest entries, until this many steps are among them."""


def steps_for_page(limit: int) -> int:
    """Return how many steps to read for a page: one more than it shows, to tell whether more follow."""
    return max(1, min(limit, CONSULT_ROWS_MAX)) + 1


class LedgerView(NamedTuple):
    """A read-only view of a ledger. With an archive, its methods block and may raise `Archive`'s errors."""

    recent: Mapping[str, Entry]
    """In-memory entries by id, which override archived ones. Includes all unfinished ones unless `is_dormant` holds."""
    archive: Archive | None = None

    def get(self, token: str) -> Entry | None:
        """The entry with this token."""
        return self.recent.get(token) or (self.archive.get(token) if self.archive else None)

    def all(self) -> Iterator[Entry]:
        """Every entry."""
        return chain(self.recent.values(), self._not_overridden(self.archive.all() if self.archive else ()))

    def of_agent(self, agent: str) -> Iterator[Entry]:
        """Every entry that an agent has created."""
        archived = self._not_overridden(self.archive.newest(_LAST, agent) if self.archive else ())
        return (entry for entry in chain(self.recent.values(), archived) if entry.agent == agent)

    def newest_steps(self, before: Cursor | None, agent: str, limit: int) -> list[Entry]:
        """Return a page of steps before a cursor, newest first, plus one to show whether more follow."""
        until = _LAST if before is None else min(before[0], _LAST)
        archived = self._not_overridden(self.archive.newest(until, agent) if self.archive else ())
        merged = heapq.merge(sorted(self.recent.values(), key=cursor, reverse=True), archived, key=cursor, reverse=True)
        steps = (entry for entry in merged if entry.kind is Kind.STEP and agent in {"", entry.agent})
        return list(
            islice(
                (step for step in steps if before is None or cursor(step) < before),
                steps_for_page(limit),
            )
        )

    def steps_after(self, epoch: int, limit: int) -> tuple[list[Entry], int]:
        """Return up to `limit` steps whose turns had not committed by this epoch's cut, and their total count."""
        steps = [entry for entry in filter(_is_step, self.recent.values()) if not 0 <= entry.closed_after < epoch]
        count = len(steps)
        if self.archive:
            for first, last in ((-1, -1), (epoch, _LAST)):
                steps += islice(filter(_is_step, self._not_overridden(self.archive.closed(first, last))), limit)
                count += self.archive.count_steps(first, last, self.recent)
        return by_time(steps, tuple(State))[:limit], count

    def unspent_agents(self, ignored: Collection[str] = ()) -> set[str]:
        """Agents with an entry that is not `Entry.spent`, apart from the `ignored` tokens."""
        archived = self.archive.unspent_agents({*self.recent, *ignored}) if self.archive else set()
        recent = (entry for entry in self.recent.values() if entry.token not in ignored)
        return archived | {entry.assignments[-1].agent for entry in recent if not (entry.spent or is_dormant(entry))}

    def not_closed_before(self, epoch: int | None) -> Iterator[Entry]:
        """Entries whose turns have not committed, or have since this epoch."""
        for first, last in ((-1, -1),) if epoch is None else ((-1, -1), (epoch, _LAST)):
            yield from (entry for entry in self.recent.values() if first <= entry.closed_after <= last)
            yield from self._not_overridden(self.archive.closed(first, last) if self.archive else ())

    def first_closed(self, messages: Container[bytes], most: int) -> int:
        """The least `Entry.closed_after` of the committed turns of these messages, or `most`."""
        entries = chain(
            self.recent.values(), self._not_overridden(self.archive.closed(0, most - 1) if self.archive else ())
        )
        return min(
            [
                most,
                *(entry.closed_after for entry in entries if entry.message_id in messages and entry.closed_after >= 0),
            ]
        )

    def perhaps_undone(self, lost_from: int | None) -> tuple[list[Entry], bool]:
        """Entries that a crash or rollback may have undone, by time, and whether the archive has more of them.

        Args:
            lost_from: Turns since this epoch may be missing from the turn log, although the ledger has their commit.
        """
        assert self.archive, "only an archive can have too many"
        by_token: dict[str, Entry] = {}
        size = 0
        more = False
        for entry in self.archive.loose():
            by_token[entry.token] = entry
            size += len(entry.result)
            if more := len(by_token) > UNDONE_LOADED_MAX or size > UNDONE_LOADED_BYTES_MAX:
                by_token.clear()
                break
        if lost_from is not None:
            by_token.update((entry.token, entry) for entry in self.archive.closed(lost_from, _LAST))
        return by_time({**by_token, **self.recent}.values(), tuple(State)), more

    def _not_overridden(self, archived: Iterable[Entry]) -> Iterator[Entry]:
        return (entry for entry in archived if entry.token not in self.recent)


def _is_step(entry: Entry) -> bool:
    return entry.kind is Kind.STEP and entry.state is not State.RELEASED
