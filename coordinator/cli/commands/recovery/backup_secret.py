"""Keeps a backup valid across a change of the cluster's secret.

A backup keeps epochs that retention has removed from the store, so the store's endorsements do not cover them. But it
also holds the secret that it was made with, which proves them.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from coordinator.cli.commands.security.secret import FORMER_SUFFIX
from coordinator.cli.sources.coordinator_data import coordinators_in, own_ledgers
from coordinator.runtime.disasters.signed_documents import signed_documents
from protocol.epochs.digests import digest, manifest_key
from protocol.epochs.documents import decode_manifest, verify_signature
from protocol.epochs.endorsements import Endorsements
from protocol.errors import ConfigError, StoreError
from protocol.ids import cluster_name
from protocol.keys import ClusterKeys, read_secret
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.storage import connect, ensure_format
from protocol.system.folder import SECRET_NAME, STORE_NAME, read_description

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.ports import ObjectStore


def former_keys(files: Path, keys: ClusterKeys) -> ClusterKeys | None:
    """Return the keys among a backup's `files`. None if they are the current `keys`, or if it has none."""
    try:
        named = Path(read_description("backup", files).get("secret_file", SECRET_NAME))
        # An absolute path in the description leads to the live file.
        path = named if named.absolute().is_relative_to(files.absolute()) else files / named.name
        former = ClusterKeys.from_secret(read_secret(path))
    except ConfigError:
        return None  # its epochs are then checked with the current keys, and reported if that fails
    return None if former.public_key() == keys.public_key() else former


def endorse_backup(backup: ObjectStore, signer: ClusterKeys, target: ObjectStore, endorser: ClusterKeys) -> None:
    """Endorse in `target` what `signer` has signed in the backup."""
    Endorsements(target, endorser).add(signed_documents(backup, signer).digests)


def endorse_copied(backup: ObjectStore, keys: ClusterKeys, epochs: Iterable[int]) -> None:
    """Endorse just copied epochs of a former secret. The ledger vouches for them only until it forgets them."""
    manifests = (backup.get(manifest_key(epoch), size_max=MANIFEST_BYTES_MAX) for epoch in epochs)
    of_former = (data for data in manifests if not verify_signature(data, decode_manifest(data), keys))
    Endorsements(backup, keys).add(map(digest, of_former))


def is_backup_of(folder: Path, backup: Path, files: Path) -> bool:
    """Whether a backup with another secret is of the folder's cluster: by a former secret, the store or a ledger."""
    with suppress(OSError):
        secret = (files / SECRET_NAME).read_bytes()
        if any(path.read_bytes() == secret for path in folder.glob(f"*{FORMER_SUFFIX}*")):
            return True
    try:
        described = read_description("--dir", folder)
    except ConfigError:
        return False
    cluster = described.get("cluster", "")
    identity = _identity(str(backup / STORE_NAME), cluster)
    if not identity:
        return False
    ledgers = own_ledgers(cluster, folder if described.get("embedded") else None, coordinators_in(folder, cluster))
    is_in_a_ledger = any(ledger.state.identity == identity for ledger in ledgers)
    return is_in_a_ledger or _identity(described.get("store", ""), cluster) == identity


def _identity(url: str, cluster: str) -> str:
    """The identity of the cluster in a store; empty if it cannot be read."""
    name = cluster_name(cluster)
    try:
        return ensure_format(connect(url, name, writable=False), name, create=False)
    except ConfigError, StoreError:
        return ""
