"""Turns the encryption of a store on, and brings its objects to the newest key. Each step is safe to repeat after a crash."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from protocol.data_format import DATA_FORMAT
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
    """They stay as they are."""


def encrypt_store(
    store: ObjectStore, keyring: Path, progress: Callable[[Rewritten], None] = lambda _: None
) -> Rewritten:
    """Make the keyring's newest key that of a store, and of every object in it.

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
        EncryptedStore(store, keyring)
    elif not keyring.exists():
        add_key(keyring)
    done = Rewritten(key=next(reversed(read_keyring(keyring))))
    if described.get("key") != done.key:
        store.replace(FORMAT_KEY, canonical_json(described | {"format": DATA_FORMAT, "key": done.key}))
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
    # One bad read must not become the object. The keys of the others end with their digests, as that of a pack does.
    if key != LEDGER_KEY and not is_pack(data, DIGEST_PREFIX + key.replace("-", "/").rpartition("/")[2]):
        raise ObjectCorrupt("get", key, "its bytes are not those of its name")
    store.replace(key, data)
    done.rewritten += 1
