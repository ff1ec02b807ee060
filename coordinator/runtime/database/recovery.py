"""Lets a cluster go on in a database that was put back or copied, by the rules of `coordinator.ledger.recovery`. Blocks.

The ledger and the mark change in one statement, which counts only if neither has changed since they were read. So several workers may
try at once, and an attempt may be killed at any time. A copy gets its ``fork.json`` before that, so it never runs without one.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.election import Head, begun_anew
from coordinator.ledger.records import OriginRecord
from coordinator.ledger.recovery import forget_addresses, mark_older_database
from coordinator.runtime.database.rows import LedgerRows, ledger_of, read_members
from coordinator.runtime.disasters.recovery import make_anew
from coordinator.runtime.disasters.traces import read_traces
from protocol.epochs.digests import digest
from protocol.epochs.documents import canonical_json
from protocol.postgres.cluster import has_table
from protocol.postgres.continuity import Mark, marked
from protocol.postgres.witness import MARK, Witness, encode
from protocol.restore.forks import FORK_KEY, Fork, read_fork, signed_bytes

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from coordinator.runtime.disasters.recovery import Recovered
    from protocol.offline.kept import Progress
    from protocol.ports import ObjectStore
    from protocol.postgres.cluster import Cluster
    from protocol.postgres.pool import Pool
    from protocol.postgres.witness import Read

log = logging.getLogger("cleancut.service")

# ruff: noqa: S608 - statements are made of constants

RECOVER: Final = f"""
WITH marked AS ({MARK} AND (SELECT beat FROM cleancut_cluster FOR UPDATE) = %(old_beat)s RETURNING one),
commands AS (DELETE FROM cleancut_commands USING marked), seats AS (DELETE FROM cleancut_seats USING marked)
UPDATE cleancut_cluster SET {", ".join(f"{name} = %({name})s" for name in Head._fields)}, dump = %(dump)s, store = %(store)s
FROM marked RETURNING beat"""
_ONE_GAP: Final = "UPDATE cleancut_ledgers SET gap = %(gap)s WHERE cluster = %(cluster)s AND (gap <> '' OR %(due)s)"
"""A log that finds the same loss has opened a gap of its own, or will. Under one name, one command closes both."""


def recover_if_older(pool: Pool, cluster: Cluster, store: ObjectStore, *, at: int) -> None:
    """What a worker does before it takes part. No operator is needed, since the database is at a known address.

    If this attempt does not count, and no other has, the first look at the ledger makes the worker start again.
    """
    read = Witness(pool, partial(read_members, pool, cluster.name)).check()
    if read.now.mark.older:
        made = recover_rows(pool, cluster, store, read, at=at)
        if made is not None and (gap := made.ledger.state.gaps.open) is not None:
            log.warning(
                "%s may have lost commits in a failover or a restore. The cluster goes on from what it has, and steps that it does "
                "not know are resolved or in doubt. When you have checked that time: `cleancut effects close-gap %s`",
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
    """End all sessions, let the numbers leap, and open a gap. None: the rows have changed since `read`, and stay as they are.

    Args:
        pool: Leads to the database.
        cluster: What that has said, with the name of `store`.
        store: For a copy, one that its original does not use.
        read: The mark, as the caller has judged it.
        at: Wall clock, ns.
        copy: The original lives on. This cluster is in dry-run from now on, and so needs no gap.
        roll_back: Begin a new incarnation, above all that sinks may have seen in the lost time.
        progress: Called between epochs.
    """
    found, keys, now = LedgerRows(pool).look(None), cluster.keys, read.now
    own = ledger_of(found, cluster.name)
    # A bucket has gone on after the dump, and the logs do not reach its epochs.
    behind = bool(read_traces(store, keys, read_fork(store, keys)).unknown_to(own.state))
    made = make_anew(store, keys, cluster.name, [own], progress, at=at, put_back=behind or roll_back)
    state = made.ledger.state
    forget_addresses(state)
    dry_run = state.origin is not None and state.origin.dry_run
    if copy and not dry_run:
        _put_in_dry_run(made.ledger, cluster, store)
    elif not dry_run:
        mark_older_database(state, at=at)
    dump = made.ledger.dump()
    addresses = (now.address,) if copy else tuple(dict.fromkeys((*now.mark.addresses, now.address)))
    mark = encode(Mark(now.site, addresses, recovered=state.session, dry_run=copy or dry_run))
    head = begun_anew(found.head, dump)._asdict()
    pool.run(RECOVER, mark=mark, old_beat=now.beat, dump=dump, store=cluster.store, **read.unchanged, **head)
    # The statement's own answer would not do: one whose answer was lost is sent again, and then finds another mark.
    if Witness(pool).read().now.mark.recovered != state.session:
        return None
    if state.gaps.open is not None and state.participants and has_table(pool, "cleancut_ledgers"):
        pool.run(_ONE_GAP, gap=state.gaps.open.name, cluster=cluster.name, due=behind or now.mark.older)
    return made


def _put_in_dry_run(ledger: Ledger, cluster: Cluster, store: ObjectStore) -> None:
    """Make the cluster a fork of itself. It keeps its identity, so that its logs and the results of its steps still count."""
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
