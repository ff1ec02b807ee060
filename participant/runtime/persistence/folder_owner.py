"""Finds in a participant's folder to which cluster it belongs. All functions block, and return no owner if the folder names none."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.logs.segment import CorruptLog
from participant.runtime.persistence.ledgers.local_ledger import CLUSTER_FILE

if TYPE_CHECKING:
    from participant.runtime.persistence.disk.folder import LocalFolder


def owners_of(folder: LocalFolder) -> set[str]:
    """For a folder on a disk. Raises as `LocalFolder.owned`."""
    owned = folder.owned()
    return {owned.cluster} if owned is not None and owned.cluster else earlier_owners(folder)


def earlier_owners(folder: LocalFolder) -> set[str]:
    """Format 1 names no owner. But its effect ledger and its log of turns each say whose they are."""
    if named := folder.get(CLUSTER_FILE):
        return {named.decode("ascii", "replace")}
    if not folder.has("turns.json"):
        return set()
    from participant.runtime.persistence.disk.turn_base import read_base

    try:
        base = read_base(folder)
    except CorruptLog:
        return set()  # the start names the damage
    return {base.identity} if base is not None and base.identity else set()
