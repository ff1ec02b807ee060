"""Searches and totals for ``Client(database=)`` while no worker runs. Only reads. All functions block."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from coordinator.ledger.catalogs import declared_kinds
from coordinator.runtime.database.rows import read_ledger
from protocol.errors import Refused
from protocol.offline.agent_search import AgentQuery, FoundPage, epoch_gone, find_agents
from protocol.offline.totals.pages import SharesPage, SharesQuery, read_shares
from protocol.postgres.cluster import TABLES, read_cluster
from protocol.postgres.pool import Pool
from protocol.storage import open_store

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord, Ledger


def read_page(url: str, query: AgentQuery | SharesQuery) -> FoundPage | SharesPage | None:
    """Answer a query that names its epoch, as a worker would. None: the database has no cluster yet."""
    with closing(Pool(url, tables=TABLES)) as pool:
        cluster = read_cluster(pool)
        if cluster is None:
            return None
        ledger = read_ledger(pool, cluster.name)
    record = _kept_epoch(ledger, str(query.epoch))
    store = open_store(cluster.store or url, cluster.name, writable=False)
    if isinstance(query, AgentQuery):
        return find_agents(store, record.epoch, query, declared_kinds(ledger.state), sealed=record.manifest)
    return read_shares(store, record.epoch, query, sealed=record.manifest)


def _kept_epoch(ledger: Ledger, name: str) -> EpochRecord:
    if name == "latest":
        if (newest := ledger.epochs.newest_committed()) is None:
            raise Refused("no-epoch", "no epoch has committed yet")
        return newest
    if name.isascii() and name.isdigit():
        number = int(name)
    elif (savepoint := ledger.state.savepoints.get(name)) is not None:
        number = savepoint.epoch
    else:
        raise Refused("no-savepoint", f"there is no savepoint {name[:80]!r}")
    if number > ledger.state.epoch:
        raise Refused("no-epoch", f"there is no epoch {number}; the newest is {ledger.state.epoch}")
    record = ledger.epochs.get(number)
    if record is None or not record.kept:
        raise epoch_gone(number)
    return record
