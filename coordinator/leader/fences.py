"""The blocking I/O of a rollback: raising fences, and reading the target epoch's manifest.

Each rollback starts a new incarnation (generation) of the cluster. Once a store or sink has durably acknowledged it,
it rejects writes from older ones. Only then may the first restore command be sent (invariant I23).

The object store's fence is one create-only object per incarnation, so it can be raised but never lowered. Stored
objects are never replaced, so a zombie process that still writes there changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from coordinator.leader.events import EpochRead, EpochUnreadable
from protocol.epochs.digests import fence_key
from protocol.epochs.documents import canonical_json
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError, UnsupportedVersion

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.ids import ClusterName
    from protocol.members import Member
    from protocol.ports import ObjectStore


class Fence(Protocol):
    """A store or sink that refuses everything older than the newest incarnation that it knows."""

    def raise_to(self, incarnation: int, epoch: int) -> None:
        """Refuse everything older than `incarnation`, durably. Idempotent; never lowers. Blocks.

        Args:
            incarnation: The incarnation that begins.
            epoch: The epoch that it begins from.

        Raises:
            SnapshotError: It is not raised; another attempt may succeed.
        """
        ...


class StoreFence:
    """The object store's own fence."""

    def __init__(self, store: ObjectStore, cluster: ClusterName) -> None:
        self._store = store
        self._cluster = cluster

    def raise_to(self, incarnation: int, epoch: int) -> None:
        self._store.put(fence_key(incarnation), fence_document(self._cluster, incarnation))


def fence_document(cluster: str, incarnation: int) -> bytes:
    """What the store's fence object holds: the same for every leader that raises it."""
    return canonical_json({"cluster": cluster, "incarnation": incarnation})


def read_epoch_from_store(
    epoch: int, manifest: str, store: ObjectStore, members: Iterable[Member] = ()
) -> EpochRead | EpochUnreadable:
    """Read a committed epoch's manifest: who had which agent. Blocks; the answer to `ReadEpoch`."""
    try:
        stored = StoredEpoch(store, read_outline(store, epoch, expected=manifest))
        rows = stored.placements(stored.rows, {member.id: member.agents for member in members})
    except (ObjectMissing, ObjectCorrupt, UnsupportedVersion) as error:
        return EpochUnreadable(epoch=epoch, final=True, cause=str(error))
    except StoreError as error:
        return EpochUnreadable(epoch=epoch, final=False, cause=str(error))
    agents = {agent: member.participant for member in rows for agent in member.agents}
    shards = tuple((member.participant, member.shards) for member in rows if member.shards)
    return EpochRead(epoch=epoch, agents=agents, shards=shards)
