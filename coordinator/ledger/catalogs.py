"""Stores the message catalogs of workers (`protocol.control.catalogs`), numbered in the order of first registration.

A catalog outlives its workers: after a rollout is undone, the old code needs it to recognize the new code's messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.catalogs import Catalog, CatalogStatus, declared_states
from protocol.limits import RETIRED_CATALOGS_MAX, ROLLOUT_GRACE_NS

if TYPE_CHECKING:
    from coordinator.ledger.records import LedgerState, ParticipantRecord
    from protocol.epochs.suspension import SuspendedPart
    from protocol.values.field_types import DeclaredState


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


def declared_kinds(state: LedgerState) -> dict[str, DeclaredState]:
    """Return each kind's state as its current code declares it: the newest that runs, or else the last that ran."""
    records = sorted(state.participants.values(), key=lambda record: record.session, reverse=True)
    running = sorted(_live_numbers(state), reverse=True)
    kinds: dict[str, DeclaredState | None] = {}
    for number in dict.fromkeys((*running, *(record.catalog for record in records))):
        if (catalog := state.catalogs.get(number)) is not None:
            declared = declared_states(catalog.data)
            for kind in catalog.kinds:
                kinds.setdefault(kind, declared.get(kind))
    return {kind: declared for kind, declared in kinds.items() if declared is not None}


def is_withdrawn(state: LedgerState, part: SuspendedPart, now: int) -> bool:
    """Whether suspended agents wait for a later deploy, and not for a worker that is restarting.

    That is so if their application runs in a version without their kinds. Two catalogs count as versions of one
    application if they share a kind. `now` is the wall clock in nanoseconds.
    """
    if now - part.started_at < ROLLOUT_GRACE_NS:
        return False
    live = _live_numbers(state)
    running = {kind for number, catalog in state.catalogs.items() if number in live for kind in catalog.kinds}
    versions = [catalog for catalog in state.catalogs.values() if not running.isdisjoint(catalog.kinds)]
    removed = {kind for catalog in versions for kind in catalog.kinds} - running
    kinds = {*part.shards.kinds, *(agent.partition("/")[0] for agent in part.agents)}
    return kinds <= removed


def _live_numbers(state: LedgerState) -> set[int]:
    return {record.catalog for record in state.participants.values() if record.live}
