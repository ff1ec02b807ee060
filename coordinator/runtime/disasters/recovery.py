"""Reads what is left of a cluster, and makes its ledger anew by the rules of `coordinator.ledger.recovery`. Blocks.

The result is left in the store. Each coordinator begins with it as its snapshot, so the group needs no agreement on it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordinator.ledger import Ledger
from coordinator.ledger.commands import ReadmitCommand
from coordinator.ledger.records import OriginRecord
from coordinator.ledger.recovery import candidates, numbers_of, recover, stored_record
from coordinator.retention import KEEP_ALL
from coordinator.runtime.disasters.traces import read_traces
from protocol.epochs.digests import EPOCHS_PREFIX, digest, manifest_key
from protocol.epochs.documents import decode_manifest, verify_signature
from protocol.epochs.stored import StoredEpoch, read_outline, with_members
from protocol.epochs.tombstones import is_forsaken
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.offline.kept import each_epoch
from protocol.offline.verify import Verifier, newest_epoch
from protocol.restore.forks import read_fork
from protocol.storage import ensure_format
from protocol.storage.listing import exists

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.records import EpochRecord
    from protocol.epochs.ledger_copy import LedgerCopy
    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys
    from protocol.offline.kept import Progress
    from protocol.ports import ObjectStore


class Recovered(NamedTuple):
    """A ledger that was made anew, and what people must know of it."""

    ledger: Ledger
    damaged: dict[int, str]
    """Newer epochs than the one from which it goes on -> what is wrong with them."""
    lost_epochs: list[int]
    """Newer epochs that the old ledger had, and the store lacks."""
    lost_savepoints: list[str]
    horizon: int
    """Participants may have forgotten the steps between the epoch and this one; 0: they have not."""
    knows_savepoints: bool


def newest_ledger(cluster: str, own: Iterable[Ledger], copy: LedgerCopy | None) -> Ledger | None:
    """The one that has come furthest, of the coordinators' own and the store's copy; None: nothing has happened in any."""
    ledgers = list(own)
    if copy is not None:
        ledgers.append(Ledger(cluster))
        ledgers[-1].load(copy.ledger)
    return max((each for each in ledgers if each.state.session), key=lambda each: numbers_of(each.state), default=None)


def read_record(store: ObjectStore, keys: ClusterKeys | None, epoch: int) -> EpochRecord:
    """The record of an epoch, from its manifest. Without `keys` its signature is not checked.

    Raises:
        ObjectMissing: The store has no such epoch.
        ObjectCorrupt: It is damaged, or this cluster has not signed it.
    """
    key = manifest_key(epoch)
    data = store.get(key, size_max=MANIFEST_BYTES_MAX)
    manifest = decode_manifest(data, name=key)
    if manifest.epoch != epoch or (keys is not None and not verify_signature(data, manifest, keys)):
        raise ObjectCorrupt("get", key, "it was changed, or signed with another secret")
    members = sum(not row.left for row in with_members(store, manifest).members)
    record = stored_record(epoch, digest(data), manifest.incarnation, manifest.started_at, members=members)
    record.reason, record.topology = manifest.policy, manifest.topology
    return record


def readmission(store: ObjectStore, keys: ClusterKeys, epoch: int, *, newest: int) -> ReadmitCommand | None:
    """What lets a cluster that runs go back to an epoch that its ledger does not keep.

    None: the store has the ledger's `newest` epoch, so it is no backup, and the collector may be deleting this one. Or it
    lacks this one, too.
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


def make_anew(
    store: ObjectStore,
    keys: ClusterKeys,
    cluster: ClusterName,
    own: Iterable[Ledger],
    progress: Progress,
    *,
    at: int,
    put_back: bool = False,
) -> Recovered:
    """The ledger with which the cluster goes on. Nothing is written.

    Args:
        store: The cluster's.
        keys: The cluster's.
        cluster: Its name.
        own: The ledgers that its coordinators still have.
        progress: Called between epochs.
        at: Wall clock, ns.
        put_back: Epochs or logs have come back from a backup.

    Raises:
        ObjectMissing: The store has no epoch, although there was one.
        ObjectCorrupt: No epoch is whole.
        StoreError: The store failed.
    """
    fork = read_fork(store, keys)
    traces = read_traces(store, keys, fork)
    ledger = newest_ledger(cluster, own, traces.copy) or Ledger(cluster)
    state = ledger.state
    knows_savepoints = bool(state.session) and (traces.copy is not None or not traces.unknown_to(state))

    stored: dict[int, EpochRecord] = {}
    damaged: dict[int, str] = {}
    for number in each_epoch(dict.fromkeys(store.list(EPOCHS_PREFIX), 0), progress):
        try:
            stored[number] = read_record(store, keys, number)
        except (ObjectMissing, ObjectCorrupt) as error:
            if not is_forsaken(store, number):
                damaged[number] = f"{error.key}: {error.reason}"
    verifier = Verifier(store, keys, deep=True, stop_at_first=True, chain=False)
    epoch = next((each for each in candidates(state, stored) if _is_whole(verifier, each, damaged)), 0)
    if not epoch and damaged:
        raise ObjectCorrupt("recover", store.url, f"no epoch is whole; epoch {max(damaged)}: {damaged[max(damaged)]}")
    if not epoch and ledger.lineage.recovery_epoch:
        raise ObjectMissing("recover", store.url, f"it lacks epoch {ledger.lineage.recovery_epoch} and all before it")

    found = StoredEpoch(store, read_outline(store, epoch)) if epoch else None
    rows = [] if found is None else [found.placement(name) for name in found.rows]
    if not state.session:
        state.identity = (found.outline.identity or "") if found else ensure_format(store, cluster, create=False)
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
            each.epoch for each in ledger.retirement.kept() if epoch < each.epoch and each.epoch not in stored
        ],
        lost_savepoints=sorted(name for name, each in state.savepoints.items() if each.epoch not in stored),
        horizon=state.horizon if epoch < state.horizon else 0,
        knows_savepoints=knows_savepoints or not stored,
    )
    seen = traces.numbers._replace(
        incarnation=max([traces.numbers.incarnation, *(each.incarnation for each in stored.values())]),
        epoch=max([traces.numbers.epoch, *stored]),
    )
    whole = not (put_back or result.damaged or result.lost_epochs)
    recover(state, stored, epoch=epoch, rows=rows, seen=seen, at=at, logs_count=whole)
    ledger.load(ledger.dump())
    ledger.epochs.forget_old()
    return result


def _is_whole(verifier: Verifier, epoch: int, damaged: dict[int, str]) -> bool:
    for finding in verifier.verify(epoch).findings:
        if finding.kind == "unreadable":
            raise StoreError("get", finding.key, finding.detail)  # a store that fails is no reason to go further back
        damaged[epoch] = f"{finding.key}: {finding.detail}"
    return epoch not in damaged
