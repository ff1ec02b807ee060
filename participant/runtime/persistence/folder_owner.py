"""Reads the identity of the cluster that owns a participant's folder.

Both functions block, and return an empty set if the folder records no owner.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.logs.segment import CorruptLog
from participant.runtime.persistence.ledgers.local_ledger import CLUSTER_FILE

if TYPE_CHECKING:
    from participant.runtime.persistence.disk.folder import LocalFolder


def owners_of(folder: LocalFolder) -> set[str]:
    """Return the owners of a folder on disk. Raises like `LocalFolder.owned`."""
    owned = folder.owned()
    return {owned.cluster} if owned is not None and owned.cluster else earlier_owners(folder)


def earlier_owners(folder: LocalFolder) -> set[str]:
    """Infer the owner of a format 1 folder, whose owner file has no identity, from its effect ledger or turn log."""
    if named := folder.get(CLUSTER_FILE):
        return {named.decode("ascii", "replace")}
    if not folder.has("turns.json"):
        return set()
    from participant.runtime.persistence.disk.turn_base import read_base

    try:
        base = read_base(folder)
    except CorruptLog:
        return set()  # Startup reports the corruption later.
    return {base.identity} if base is not None and base.identity else set()
