"""Epoch tombstones: objects stored under a manifest's key so that the manifest can never be written.

A sealed epoch is abandoned if its manifest cannot be rebuilt, because a local snapshot is damaged or gone. An earlier
leader may still have the right bytes, and may be about to store them. So the tombstone is put under the manifest's key
first. The store accepts only one of the two. If the manifest was first, the epoch commits after all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.epochs.digests import manifest_key
from protocol.errors import StoreError

if TYPE_CHECKING:
    from protocol.ports import ObjectStore

TOMBSTONE_BYTES_MAX: Final = 512
"""Nearly all manifests are larger. So a listing reads only objects of at most this size to find tombstones."""
TOMBSTONES_KEPT: Final = 100
"""The collector keeps this many of the newest tombstones, plus those whose epochs are still in the ledger."""


class Tombstone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The stored form of a tombstone."""

    cluster: str
    epoch: int
    forsaken: str
    """Digest of the manifest that was sealed."""
    format: int = 1


_encode: Final = msgspec.json.Encoder(order="sorted").encode
_decoder: Final = msgspec.json.Decoder(Tombstone)


def tombstone(cluster: str, epoch: int, sealed: str) -> bytes:
    """The object's bytes: the same for every leader that writes it."""
    return _encode(Tombstone(cluster=cluster, epoch=epoch, forsaken=sealed))


def decode_tombstone(data: bytes) -> Tombstone | None:
    """Decode a tombstone. Returns None for any other data."""
    if len(data) > TOMBSTONE_BYTES_MAX:
        return None
    try:
        decoded = _decoder.decode(data)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError, OverflowError:
        return None
    return decoded if decoded.format == 1 and _encode(decoded) == data else None


def is_abandoned(store: ObjectStore, epoch: int) -> bool:
    """Whether the epoch has a tombstone; False also if the store does not answer."""
    try:
        key = manifest_key(epoch)
        return (
            store.size(key) <= TOMBSTONE_BYTES_MAX
            and decode_tombstone(store.get(key, size_max=TOMBSTONE_BYTES_MAX)) is not None
        )
    except StoreError:
        return False
