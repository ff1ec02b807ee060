"""Rebuilds a cluster's ledger from its surviving data, by the rules of `coordinator.ledger.recovery`. Blocks.

The caller saves the result in the store. Every coordinator starts from it as its snapshot, so no consensus is needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordinator.ledger import Ledger
from coordinator.ledger.commands import ReadmitCommand
from coordinator.ledger.records import EpochRecord, OriginRecord
from coordinator.ledger.recovery import candidates, numbers_of, recover, stored_record
from coordinator.retention import KEEP_ALL
from coordinator.runtime.disasters.traces import read_traces
from protocol.epochs.digests import EPOCHS_PREFIX, digest, manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.genuine import GenuineManifests
from protocol.epochs.stored import StoredEpoch, read_outline, with_members
from protocol.epochs.tombstones import is_abandoned
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.offline.retained_epochs import Progress, each_epoch
from protocol.offline.verify import Verifier, newest_epoch
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format
from protocol.storage.listing import exists

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.epochs.ledger_copy import LedgerCopy
    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore


class Recovered(NamedTuple):
    """A rebuilt ledger, and the losses to report to the operator."""

    ledger: Ledger
    damaged: dict[int, str]
    """Epochs newer than the recovery epoch -> their damage."""
    lost_epochs: list[int]
    """Newer epochs that the old ledger had, and the store lacks."""
    lost_savepoints: list[str]
    horizon: int
    """Participants may have forgotten the steps between the epoch and this one; 0: they have not."""
    knows_savepoints: bool


def newest_ledger(cluster: str, own: Iterable[Ledger], copy: LedgerCopy | None) -> Ledger | None:
    """Pick the most advanced of the coordinators' ledgers and the store's copy; None if all are empty."""
    ledgers = list(own)
    if copy is not None:
        ledgers.append(Ledger(cluster))
        ledgers[-1].load(copy.ledger)
    return max(
        (ledger for ledger in ledgers if ledger.state.session),
        key=lambda ledger: numbers_of(ledger.state),
        default=None,
    )


def read_record(store: ObjectStore, keys: ClusterKeys | None, epoch: int) -> EpochRecord:
    """The record of an epoch, from its manifest. Without `keys` its signature is not checked.

    Raises:
        ObjectMissing: The store has no such epoch.
        ObjectCorrupt: It is damaged, or this cluster has not signed it.
    """
    return _read_record(store, None if keys is None else GenuineManifests(store, keys), epoch)


def _read_record(store: ObjectStore, genuine: GenuineManifests | None, epoch: int) -> EpochRecord:
    key = manifest_key(epoch)
    data = store.get(key, size_max=MANIFEST_BYTES_MAX)
    manifest = decode_manifest(data, name=key)
    is_trusted = genuine is None or genuine.accepts(data, manifest)
    if manifest.epoch != epoch or not is_trusted:
        raise ObjectCorrupt("get", key, "it was changed, or signed with another secret")
    members = sum(not row.left for row in with_members(store, manifest).members)
    record = stored_record(epoch, digest(data), manifest.incarnation, manifest.started_at, members=members)
    record.reason = manifest.policy
    record.topology = manifest.topology
    return record


def readmission(store: ObjectStore, keys: ClusterKeys, epoch: int, *, newest: int) -> ReadmitCommand | None:
    """Build the command that lets a running cluster restore an epoch that exists only in a restored store.

    Returns None if the store lacks the epoch, or still has the ledger's `newest` one. In that case the store is not a
    backup, and the collector may be deleting the epoch.
    """
    if not 0 < epoch < newest or exists(store, manifest_key(newest)) or not exists(store, manifest_key(epoch)):
        return None
    record = read_record(store, keys, epoch)
    last = max(epoch, newest_epoch(store) or 0)
    if last >= newest:
        return None
    return ReadmitCommand(
        epoch=epoch,
        manifest=record.manifest,
        incarnation=record.incarnation,
        started_at=record.started_at,
        members=record.members_count,
        lost=(last + 1, newest),
    )


def rebuild_ledger(
    store: ObjectStore,
    keys: ClusterKeys,
    cluster: ClusterName,
    own: Iterable[Ledger],
    progress: Progress,
    *,
    at: int,
    put_back: bool = False,
) -> Recovered:
    """Rebuild the ledger on the newest intact epoch. Nothing is written.

    Args:
        store: The cluster's object store.
        keys: Verify manifest signatures.
        cluster: The cluster's name.
        own: The ledgers that its coordinators still have.
        progress: Called between epochs.
        at: Wall clock, ns.
        put_back: Whether epochs or logs were restored from a backup.

    Raises:
        ObjectMissing: The store has no epoch, although there was one.
        ObjectCorrupt: No epoch is intact.
        StoreError: The store failed.
    """
    fork = read_fork(store, keys)
    traces = read_traces(store, keys, fork)
    ledger = newest_ledger(cluster, own, traces.copy) or Ledger(cluster)
    state = ledger.state
    knows_savepoints = bool(state.session) and (traces.copy is not None or not traces.unknown_to(state))

    genuine = GenuineManifests(store, keys)
    stored: dict[int, EpochRecord] = {}
    damaged: dict[int, str] = {}
    for number in each_epoch(dict.fromkeys(store.list(EPOCHS_PREFIX), 0), progress):
        try:
            stored[number] = _read_record(store, genuine, number)
        except (ObjectMissing, ObjectCorrupt) as error:
            if not is_abandoned(store, number):
                damaged[number] = f"{error.key}: {error.reason}"
    verifier = Verifier(store, keys, deep=True, stop_at_first=True, chain=False)
    epoch = next((candidate for candidate in candidates(state, stored) if _is_intact(verifier, candidate, damaged)), 0)
    if not epoch and damaged:
        raise ObjectCorrupt("recover", store.url, f"no epoch is intact; epoch {max(damaged)}: {damaged[max(damaged)]}")
    if not epoch and ledger.lineage.recovery_epoch:
        raise ObjectMissing("recover", store.url, f"it lacks epoch {ledger.lineage.recovery_epoch} and all before it")

    base = StoredEpoch(store, read_outline(store, epoch)) if epoch else None
    rows = [] if base is None else [base.placement(name) for name in base.rows]
    if not state.session:
        state.identity = (base.outline.identity or "") if base else ensure_format(store, cluster, create=False)
    if fork is not None:
        state.origin = OriginRecord(
            cluster=fork.origin_cluster, epoch=fork.epoch, manifest=fork.origin_manifest, dry_run=fork.dry_run
        )
    if stored and not knows_savepoints:
        state.retention = KEEP_ALL  # any epoch may be a savepoint
    result = Recovered(
        ledger,
        damaged={number: why for number, why in sorted(damaged.items()) if number > epoch},
        lost_epochs=[
            record.epoch for record in ledger.retirement.kept() if epoch < record.epoch and record.epoch not in stored
        ],
        lost_savepoints=sorted(name for name, savepoint in state.savepoints.items() if savepoint.epoch not in stored),
        horizon=state.horizon if epoch < state.horizon else 0,
        knows_savepoints=knows_savepoints or not stored,
    )
    seen = traces.numbers._replace(
        incarnation=max([traces.numbers.incarnation, *(record.incarnation for record in stored.values())]),
        epoch=max([traces.numbers.epoch, *stored]),
    )
    intact = not (put_back or result.damaged or result.lost_epochs)
    recover(state, stored, epoch=epoch, rows=rows, seen=seen, at=at, logs_count=intact)
    ledger.load(ledger.dump())
    ledger.epochs.forget_old()
    return result


def _is_intact(verifier: Verifier, epoch: int, damaged: dict[int, str]) -> bool:
    for finding in verifier.verify(epoch).findings:
        if finding.kind == "unreadable":
            raise StoreError("get", finding.key, finding.detail)  # a store that fails is no reason to go further back
        damaged[epoch] = f"{finding.key}: {finding.detail}"
    return epoch not in damaged
