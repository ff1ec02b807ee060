"""Enables store encryption and re-encrypts objects with the newest key. Safe to repeat after a crash."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from protocol.data_format import UNIFIED_FORMAT_MIN
from protocol.epochs.digests import DIGEST_PREFIX, FORMAT_KEY, LEDGER_KEY
from protocol.epochs.documents import canonical_json
from protocol.epochs.packs import is_pack
from protocol.errors import ConfigError, ObjectCorrupt, ObjectMissing
from protocol.limits import KIB, PACK_OBJECT_BYTES_MAX, SNAPSHOT_OBJECT_BYTES_MAX
from protocol.storage.encrypted import PREFIXES, EncryptedStore
from protocol.storage.keyring import add_key, read_keyring

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from protocol.ports import ObjectStore


@dataclass
class Rewritten:
    """What `encrypt_store` has done."""

    key: str
    rewritten: int = 0
    unchanged: int = 0
    damaged: list[str] = field(default_factory=list)
    """Keys of corrupt objects, which are left unchanged."""


def encrypt_store(
    store: ObjectStore, keyring: Path, progress: Callable[[Rewritten], None] = lambda _: None
) -> Rewritten:
    """Encrypt the store, and every object in it, with the keyring's newest key.

    Args:
        store: As `protocol.storage.connect` gives it.
        keyring: It is made if the store is not encrypted yet and there is none.
        progress: Called after each object.

    Raises:
        ConfigError: The keyring is not this store's, or a crash would lose an object of this kind of store.
        StoreError: The store failed.
    """
    if not getattr(store, "atomic_replace", True) and any(
        any(store.list(prefix)) for prefix in PREFIXES if prefix != LEDGER_KEY
    ):
        raise ConfigError("store", f"{store.url} cannot replace an object in one step; encrypt a copy in a folder")
    described = msgspec.json.decode(store.get(FORMAT_KEY, size_max=4 * KIB))
    if described.get("key"):
        # Raises if the keyring lacks the store's current key.
        EncryptedStore(store, keyring)
    elif not keyring.exists():
        add_key(keyring)
    done = Rewritten(key=next(reversed(read_keyring(keyring))))
    if described.get("key") != done.key:
        # A higher number would lock out an earlier release that still runs here, and that reads these objects.
        number = max(described["format"], UNIFIED_FORMAT_MIN)
        store.replace(FORMAT_KEY, canonical_json(described | {"format": number, "key": done.key}))
    encrypted = EncryptedStore(store, keyring)
    for prefix in PREFIXES:
        for key in store.list(prefix):
            try:
                _rewrite(encrypted, key, done)
            except ObjectMissing:
                continue  # the collector has deleted it
            except ObjectCorrupt:
                done.damaged.append(key)
            progress(done)
    return done


def _rewrite(store: EncryptedStore, key: str, done: Rewritten) -> None:
    if store.key_id(key) == done.key:
        done.unchanged += 1
        return
    data = store.get(key, size_max=max(PACK_OBJECT_BYTES_MAX, SNAPSHOT_OBJECT_BYTES_MAX))
    # Verify before rewriting, or a bad read would become permanent. All keys but the ledger's end with a digest.
    if key != LEDGER_KEY and not is_pack(data, DIGEST_PREFIX + key.replace("-", "/").rpartition("/")[2]):
        raise ObjectCorrupt("get", key, "its checksum does not match its name")
    store.replace(key, data)
    done.rewritten += 1
