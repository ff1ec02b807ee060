"""``ledger.json``: a copy of the coordinators' ledger in the store. `cleancut recover` rebuilds a lost one from it.

It has what no manifest has: savepoints, the policy, rollbacks, and where agents have run. It may be a moment older than
the ledger, and knows only some of the epochs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.epochs.digests import LEDGER_KEY
from protocol.epochs.endorsements import Endorsements
from protocol.errors import ObjectCorrupt, ObjectMissing, UnsupportedVersion
from protocol.limits import RAFT_SNAPSHOT_BYTES_MAX

if TYPE_CHECKING:
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

COPY_FORMAT: Final = 1


class Numbers(NamedTuple):
    """The highest numbers a ledger has issued. All are monotonic, so the later of two ledgers compares greater."""

    incarnation: int
    session: int
    epoch: int
    term: int


class LedgerCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of ``ledger.json``."""

    format: int = COPY_FORMAT
    numbers: Numbers
    recovered_at: int = 0
    """Wall-clock time (ns) at which `cleancut recover` created this ledger; 0 if a leader wrote it."""
    ledger: str
    """The serialized ledger."""
    signature: str = ""


def write_copy(store: ObjectStore, keys: ClusterKeys, copy: LedgerCopy) -> None:
    """Sign a copy, and put it in place of the last one. Raises `StoreError`."""
    signed = msgspec.structs.replace(copy, signature=keys.sign_manifest(signed_bytes(copy)))
    store.replace(LEDGER_KEY, msgspec.json.encode(signed))


def read_copy(store: ObjectStore, keys: ClusterKeys | None) -> LedgerCopy | None:
    """The store's copy; None: it has none, or one that is damaged or of another secret.

    Raises:
        UnsupportedVersion: A later build wrote it.
        StoreError: The store failed.
    """
    try:
        copy = msgspec.json.decode(store.get(LEDGER_KEY, size_max=RAFT_SNAPSHOT_BYTES_MAX), type=LedgerCopy)
    except ObjectMissing, ObjectCorrupt, msgspec.MsgspecError, ValueError, RecursionError:
        return None
    if keys is not None and not Endorsements(store, keys).accepts(signed_bytes(copy), copy.signature):
        return None
    if copy.format != COPY_FORMAT:
        raise UnsupportedVersion(f"{LEDGER_KEY} has format {copy.format}; this build reads {COPY_FORMAT}")
    return copy


class _Key(msgspec.Struct):
    void_through: int = 0


class _Epoch(msgspec.Struct):
    manifest: str = ""


class _State(msgspec.Struct):
    epochs: dict[int, _Epoch] = {}
    keys: dict[str, _Key] = {}


class _Dump(msgspec.Struct):
    """The part of the ledger that hosts read. The coordinator package defines the full schema."""

    state: _State


def read_revoked(store: ObjectStore, keys: ClusterKeys) -> dict[str, int]:
    """Return token name -> revocation cutoff. Raises like `read_copy`, or `ObjectMissing` if there is no copy."""
    copy = read_copy(store, keys)
    if copy is None:
        raise ObjectMissing("get", LEDGER_KEY, "the store has no intact copy of the ledger, which lists revoked tokens")
    listed = msgspec.json.decode(copy.ledger, type=_Dump).state.keys
    return {name: key.void_through for name, key in listed.items() if key.void_through}


def read_committed(store: ObjectStore, keys: ClusterKeys) -> set[str]:
    """Return the digests of the manifests in the copy, which lists only committed epochs. Raises like `read_copy`."""
    copy = read_copy(store, keys)
    if copy is None:
        return set()
    return {epoch.manifest for epoch in msgspec.json.decode(copy.ledger, type=_Dump).state.epochs.values()}


def signed_bytes(copy: LedgerCopy) -> bytes:
    """What its signature covers."""
    return b"cleancut ledger\0" + msgspec.json.encode(msgspec.structs.replace(copy, signature=""))
