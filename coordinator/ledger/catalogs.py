"""Stores the message catalogs of workers (`protocol.control.catalogs`), numbered in the order of first registration.

A catalog outlives its workers: after a rollout is undone, the old code needs it to recognize the new code's messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.catalogs import Catalog, CatalogStatus
from protocol.limits import RETIRED_CATALOGS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.records import LedgerState, ParticipantRecord


def register_catalog(state: LedgerState, record: ParticipantRecord, data: str) -> None:
    """Record the catalog of a new session, and drop the oldest catalogs that no live worker has."""
    kinds = {*record.kinds, *(agent.partition("/")[0] for agent in record.declared)}
    catalog = Catalog(tuple(sorted(kinds)), data)
    for number, known in state.catalogs.items():
        if known == catalog:
            record.catalog = number
            return
    record.catalog = max(state.catalogs, default=0) + 1
    state.catalogs[record.catalog] = catalog
    retired = sorted(state.catalogs.keys() - _live_numbers(state))
    for number in retired[:-RETIRED_CATALOGS_MAX]:
        del state.catalogs[number]


def catalog_statuses(state: LedgerState) -> tuple[CatalogStatus, ...]:
    """The catalogs that workers need to compare, oldest first: those that share a kind with another one."""
    seen: set[str] = set()
    shared: set[str] = set()
    for catalog in state.catalogs.values():
        shared.update(seen.intersection(catalog.kinds))
        seen.update(catalog.kinds)
    if not shared:
        return ()
    live = _live_numbers(state)
    return tuple(
        CatalogStatus(catalog, number in live)
        for number, catalog in state.catalogs.items()
        if not shared.isdisjoint(catalog.kinds)
    )


def _live_numbers(state: LedgerState) -> set[int]:
    return {record.catalog for record in state.participants.values() if record.live}
