"""Keeps the usage of long periods in the ledger, so that no restart renews a budget. No I/O.

A permit is sent to its worker only after the ledger has counted it. A crash can therefore count a step that never
started, but cannot forget one. One command is in flight at a time, and the next one carries all changes since.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.ledger.commands import RecordUsageCommand
from protocol.control.permits import StoredUsage
from protocol.limits import COMMAND_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.limits.pool import Pool
    from coordinator.leader.limits.queue import PoolKey, Ticket

_SLOT: Final = "limit-usage"
_ROW_BYTES: Final = 120
_CHARACTER_BYTES: Final = 12
_BUCKET_BYTES: Final = 32
"""Upper bounds for the parts of a command, as ASCII JSON."""


class UsageStore:
    """Saves and loads the usage of one leader's pools."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._unsaved: dict[PoolKey, list[Ticket]] = {}
        """The pools that may differ from the ledger, each with the grants that wait for it to be saved."""
        self._in_flight: list[Ticket] = []

    def load(self, key: PoolKey, pool: Pool, now: int) -> None:
        """Give a new pool the usage that earlier leaders have stored."""
        stored = self._stored(key)
        pool.requests.load(stored.requests, now, self._context.wall_offset)
        pool.tokens.load(stored.tokens, now, self._context.wall_offset)

    def changed(self, key: PoolKey, pool: Pool) -> None:
        """Note that a pool's usage may have changed."""
        if pool.is_durable or key[1] in self._context.ledger.state.limit_usage.get(key[0], ()):
            self._unsaved.setdefault(key, [])

    def withhold(self, ticket: Ticket) -> None:
        """Keep a grant from its worker until `save` returns it."""
        ticket.unsaved = True
        self._unsaved.setdefault(ticket.key, []).append(ticket)

    def save(self, pools: Mapping[PoolKey, Pool], now: int) -> list[Ticket]:
        """Propose the next changes. Return the withheld grants that the ledger has counted by now."""
        if self._context.proposals.busy(_SLOT):
            return []
        saved = self._in_flight
        self._in_flight = []
        rows = []
        size = 0
        while self._unsaved and size < COMMAND_BYTES_MAX // 2:
            key = next(iter(self._unsaved))
            tickets = self._unsaved.pop(key)
            usage = pools[key].usage(now, self._context.wall_offset) if key in pools else StoredUsage()
            if usage == self._stored(key):
                saved += tickets
                continue
            self._in_flight += tickets
            rows.append((*key, usage))
            size += _ROW_BYTES + _CHARACTER_BYTES * len(key[1]) + _BUCKET_BYTES * len(usage.requests + usage.tokens)
        if rows:
            self._context.propose((_SLOT,), RecordUsageCommand(rows=tuple(rows)))
        return saved

    def _stored(self, key: PoolKey) -> StoredUsage:
        return self._context.ledger.state.limit_usage.get(key[0], {}).get(key[1], StoredUsage())
