"""Recovers a cluster whose database was restored from a backup, copied, or lost commits. All functions block.

The rules are in `coordinator.ledger.recovery`. The mark is the record by which workers detect a different or older
database. It changes together with the ledger in one compare-and-swap statement, so several workers may try at once, and
an attempt may be killed at any time. A copy gets its ``fork.json`` first, so it never runs without one.

Recovery opens a gap: a period in which steps may have run that the database has no record of.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.election import ClusterRow, reset_to_dump
from coordinator.ledger.records import OriginRecord
from coordinator.ledger.recovery import forget_addresses, mark_older_database
from coordinator.runtime.database.rows import LedgerRows, ledger_of, read_members
from coordinator.runtime.disasters.recovery import Recovered, rebuild_ledger
from coordinator.runtime.disasters.traces import read_traces
from protocol.epochs.digests import digest
from protocol.epochs.documents import canonical_json
from protocol.postgres.cluster import Cluster, has_table
from protocol.postgres.continuity import ContinuityMark, marked
from protocol.postgres.witness import MARK, Read, Witness, encode
from protocol.restore.forks import FORK_KEY, Fork, read_fork, signed_bytes

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from protocol.offline.retained_epochs import Progress
    from protocol.ports import ObjectStore
    from protocol.postgres.pool import Pool

log = logging.getLogger("cleancut.service")

# ruff: noqa: S608 - statements are made of constants

RECOVER: Final = f"""
WITH marked AS ({MARK} AND (SELECT beat FROM cleancut_cluster FOR UPDATE) = %(old_beat)s RETURNING one),
commands AS (DELETE FROM cleancut_commands USING marked), seats AS (DELETE FROM cleancut_seats USING marked)
UPDATE cleancut_cluster SET {", ".join(f"{name} = %({name})s" for name in ClusterRow._fields)}, \
dump = %(dump)s, store = %(store)s
FROM marked RETURNING beat"""
_ONE_GAP: Final = "UPDATE cleancut_ledgers SET gap = %(gap)s WHERE cluster = %(cluster)s AND (gap <> '' OR %(due)s)"
"""Gives the gaps that participant logs open for the same loss one name, so that one command closes them all."""


def recover_if_older(pool: Pool, cluster: Cluster, store: ObjectStore, *, at: int) -> None:
    """Recover before a worker joins, if the database may have lost commits.

    No operator is needed, since the database is at a known address. If no attempt succeeds, the first read of the
    ledger fails and the worker starts over.
    """
    read = Witness(pool, partial(read_members, pool, cluster.name)).check()
    if read.now.mark.older:
        recovered = recover_rows(pool, cluster, store, read, at=at)
        if recovered is not None and (gap := recovered.ledger.state.gaps.open) is not None:
            log.warning(
                "%s may have lost commits in a failover or a restore. The cluster continues from the "
                "remaining data, and unrecorded steps "
                "are resolved or in doubt. After checking that period, run `cleancut steps close-gap %s`",
                pool.where,
                gap.name,
            )


def accept_as_lossless(pool: Pool, read: Read) -> bool:
    """Record an operator's statement that the database has every commit. False if the mark changed since `read`."""
    mark = marked(read.now, older=False)
    pool.run(MARK, mark=encode(mark), **read.unchanged)
    now = Witness(pool).read().now
    return now.mark == mark and not now.reloaded


def recover_rows(
    pool: Pool,
    cluster: Cluster,
    store: ObjectStore,
    read: Read,
    *,
    at: int,
    copy: bool = False,
    roll_back: bool = False,
    progress: Progress = lambda *_: None,
) -> Recovered | None:
    """End all sessions, advance the counters past any lost values, and open a gap.

    Returns None, leaving the rows untouched, if they have changed since `read`.

    Args:
        pool: Database connections.
        cluster: The cluster's settings from the database, including the URL of `store`.
        store: The object store. A copy must not share the original's.
        read: The mark as the caller read it.
        at: Wall clock, ns.
        copy: The original cluster still exists. This one switches to dry-run, and so needs no gap.
        roll_back: Begin a new incarnation, above all that sinks may have seen in the lost time.
        progress: Called between epochs.
    """
    fetched = LedgerRows(pool).read(None)
    keys = cluster.keys
    now = read.now
    own = ledger_of(fetched, cluster.name)
    # An external store may hold epochs that are newer than the database dump and its logs.
    behind = bool(read_traces(store, keys, read_fork(store, keys)).unknown_to(own.state))
    recovered = rebuild_ledger(store, keys, cluster.name, [own], progress, at=at, put_back=behind or roll_back)
    state = recovered.ledger.state
    forget_addresses(state)
    dry_run = state.origin is not None and state.origin.dry_run
    if copy and not dry_run:
        _put_in_dry_run(recovered.ledger, cluster, store)
    elif not dry_run:
        mark_older_database(state, at=at)
    dump = recovered.ledger.dump()
    addresses = (now.address,) if copy else tuple(dict.fromkeys((*now.mark.addresses, now.address)))
    mark = encode(ContinuityMark(now.site, addresses, recovered=state.session, dry_run=copy or dry_run))
    head = reset_to_dump(fetched.head, dump)._asdict()
    pool.run(RECOVER, mark=mark, old_beat=now.beat, dump=dump, store=cluster.store, **read.unchanged, **head)
    # Re-read the mark: if the response was lost, the pool retried the statement, and the retry matched no row.
    if Witness(pool).read().now.mark.recovered != state.session:
        return None
    if state.gaps.open is not None and state.participants and has_table(pool, "cleancut_ledgers"):
        pool.run(_ONE_GAP, gap=state.gaps.open.name, cluster=cluster.name, due=behind or now.mark.older)
    return recovered


def _put_in_dry_run(ledger: Ledger, cluster: Cluster, store: ObjectStore) -> None:
    """Make the cluster a fork of itself.

    It keeps its identity, so that its logs and the results of its steps still count.
    """
    state = ledger.state
    base = state.epochs.get(ledger.lineage.recovery_epoch)
    epoch, manifest = (state.epoch, digest(b"")) if base is None else (base.epoch, base.manifest)
    state.origin = OriginRecord(
        cluster=cluster.name, epoch=0 if base is None else epoch, manifest=manifest, dry_run=True
    )
    fork = Fork(
        cluster=cluster.name,
        epoch=epoch,
        manifest=manifest,
        incarnation=state.incarnation,
        session=state.session,
        members=len(state.topology.members),
        started_at=0 if base is None else base.started_at,
        origin_cluster=cluster.name,
        origin_manifest=manifest,
    )
    store.replace(FORK_KEY, canonical_json(replace(fork, signature=cluster.keys.sign_manifest(signed_bytes(fork)))))
