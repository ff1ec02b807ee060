"""Copies the epochs of one store into another.

Rules:
    * An object is checked against its digest before it is written, so corruption is not copied.
    * A manifest is written after everything it references. An interrupted copy thus leaves only complete epochs, and
      can be resumed.
    * No epoch is deleted. A target object is replaced only by one that contains everything it had.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

from protocol.epochs.digests import (
    EPOCHS_PREFIX,
    FORMAT_KEY,
    HISTORY_PREFIX,
    LEDGER_KEY,
    PACKS_PREFIX,
    digest,
    manifest_key,
)
from protocol.epochs.genuine import GenuineManifests
from protocol.epochs.ledger_copy import read_copy
from protocol.epochs.packs import PackReader, is_pack
from protocol.epochs.tombstones import is_abandoned
from protocol.epochs.walk import walk_epoch
from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, StoreError
from protocol.history.names import segments_in
from protocol.history.segments import read_whole
from protocol.keys import ClusterKeys
from protocol.limits import MANIFEST_BYTES_MAX, PACK_OBJECT_BYTES_MAX
from protocol.offline.retained_epochs import CONTENT_PREFIXES, CachingReader, Progress, each_epoch, is_removed
from protocol.offline.verify import Verifier
from protocol.ports import ObjectStore

_THREADS: Final = 4
"""Objects copied concurrently. Each is held in memory."""


class CopyResult(msgspec.Struct):
    """The result of `Copier.run`."""

    epochs: list[int] = []
    """The epochs for which at least one object was written."""
    already_there: list[int] = []
    objects: int = 0
    bytes: int = 0
    damaged: dict[int, str] = {}
    """Epochs that were not copied, and why."""
    damaged_history: list[str] = []
    """Keys of the segments that were not copied."""


class Copier:
    """One copy between two stores of one cluster.

    Args:
        source: Only read.
        target: Has its ``format.json``.
        keys: To check signatures; None: they are not checked.
        repair: Also read the epochs that the target has already, and rewrite what is damaged or missing.
        mirror: Delete the segments of the history that the source has merged, purged or expired since the last copy.
        source_keys: Check the source in place of `keys`, if it is from before a change of the secret.
    """

    def __init__(
        self,
        source: ObjectStore,
        target: ObjectStore,
        keys: ClusterKeys | None,
        *,
        repair: bool,
        mirror: bool = False,
        source_keys: ClusterKeys | None = None,
    ) -> None:
        self._plain = source
        self._mirror = mirror
        self._source = CachingReader(source, pack_sizes=True)
        self._target = target
        self._keys = keys
        self._source_keys = source_keys or keys
        self._source_verifier = _verifier(self._source, self._source_keys)
        self._content_verifier = _verifier(self._source, None)
        self._genuine_in_target = GenuineManifests(target, keys) if repair and keys is not None else None
        self._repair = repair
        self._target_keys = set(target.list(""))
        self._verified: dict[str, set[str]] = {}
        """Key -> chunks, of the objects that are known to be intact in the target."""
        self._result = CopyResult()

    def run(self, sizes: Mapping[str, int], progress: Progress) -> CopyResult:
        """Copy all epochs in the source's listing, and its other records.

        Raises:
            ObjectConflict: The target has another history.
            StoreError: A store failed.
        """
        result = self._result
        for key in sizes:
            if not key.startswith(
                (*CONTENT_PREFIXES, EPOCHS_PREFIX, HISTORY_PREFIX, FORMAT_KEY, LEDGER_KEY, "probes/")
            ):
                self._copy_record(key)
        with ThreadPoolExecutor(_THREADS) as threads:
            for epoch in each_epoch(sizes, progress):
                try:
                    self._copy_epoch(epoch, threads)
                except (ObjectMissing, ObjectCorrupt) as error:
                    if not is_removed(self._source, epoch):
                        result.damaged[epoch] = f"{error.key}: {error.reason}"
        self._copy_history()
        self._copy_ledger()
        return result

    def _copy_history(self) -> None:
        """Copy the history.

        It is listed after the epochs, so it covers them all; and relisted after a concurrent merge.
        """
        done: set[str] = set() if self._repair else {*self._target_keys}
        listed: list[str] = []
        again = True
        while again:
            again = False
            listed = [segment.key for segment in segments_in((key, 0) for key in self._source.list(HISTORY_PREFIX))]
            for key in [key for key in listed if key not in done]:
                done.add(key)
                try:
                    data = read_whole(self._plain, key)
                except ObjectMissing:
                    again = True
                except ObjectCorrupt:
                    self._result.damaged_history.append(key)
                else:
                    if key not in self._target_keys or _read(self._target, key) != data:
                        self._count(self._write(key, data))
        if self._mirror and listed and not self._result.damaged_history:
            for old in segments_in((key, 0) for key in self._target_keys.difference(listed)):
                self._target.delete(old.key)

    def _copy_ledger(self) -> None:
        """Keep the newer ledger copy. On a tie the source wins, unless repairing, since it may have new savepoints."""
        new = read_copy(self._source, self._source_keys)
        old = read_copy(self._target, self._keys)
        if new is None or new == old:
            return
        if old is None or new.numbers > old.numbers or (new.numbers == old.numbers and not self._repair):
            data = _read(self._source, LEDGER_KEY)
            self._target.replace(LEDGER_KEY, data)
            self._count(len(data))

    def _copy_record(self, key: str) -> None:
        data = _read(self._source, key)
        if data and (key not in self._target_keys or (self._repair and _read(self._target, key) != data)):
            self._count(self._write(key, data))

    def _copy_epoch(self, epoch: int, threads: ThreadPoolExecutor) -> None:
        key = manifest_key(epoch)
        result = self._result
        manifest = self._source.get(key, size_max=MANIFEST_BYTES_MAX)
        if is_abandoned(self._source, epoch):
            self._target.put(key, manifest)
            return
        same = key in self._target_keys and _read(self._target, key) == manifest
        before = result.objects
        if self._repair or not same:
            if damage := self._damage(self._verifier_for(manifest), epoch):
                raise damage
            if key in self._target_keys and not same:
                self._check_replaceable(epoch)
            needed: dict[tuple[str, str], set[str]] = {}
            for ref in walk_epoch(self._source, epoch):
                if ref.key != key:
                    needed.setdefault((ref.key, ref.digest), set()).update([ref.chunk.digest] if ref.chunk else [])
            copies = [threads.submit(self._copy_object, *names, chunks) for names, chunks in needed.items()]
            try:
                for copy in copies:
                    self._count(copy.result())
            finally:
                for copy in copies:
                    copy.cancel()
            # The manifest goes last, so that the target never has an epoch with missing objects.
            if not same:
                self._count(self._write(key, manifest))
        (result.epochs if result.objects > before else result.already_there).append(epoch)

    def _verifier_for(self, manifest: bytes) -> Verifier:
        # A source from before a change of the secret has no valid signatures. Only the target has the endorsements.
        is_proven = self._genuine_in_target is not None and self._genuine_in_target.vouches_for(manifest)
        return self._content_verifier if is_proven else self._source_verifier

    def _damage(self, verifier: Verifier, epoch: int) -> ObjectCorrupt | None:
        for finding in verifier.verify(epoch).findings:
            if finding.kind == "unreadable":
                raise StoreError("get", finding.key, finding.detail)
            return ObjectCorrupt("get", finding.key or manifest_key(epoch), finding.detail)
        return None

    def _check_replaceable(self, epoch: int) -> None:
        key = manifest_key(epoch)
        url = self._target.url
        damage = self._damage(_verifier(self._target, self._keys), epoch)
        if damage is None or is_abandoned(self._target, epoch):
            raise ObjectConflict("put", key, f"{url} already has a different epoch {epoch}; copy to an empty store")
        if not self._repair:
            raise ObjectConflict("put", key, f"epoch {epoch} is damaged in {url}; --repair rewrites it")

    def _copy_object(self, key: str, name: str, needed: set[str]) -> int:
        """Ensure that the target has this object with the needed chunks. Return the bytes written."""
        held = self._verified.get(key)
        if held is None and key in self._target_keys:
            held = _chunks(key, name, _read(self._target, key))
        if held is not None and needed <= held:
            self._verified[key] = held
            return 0
        data = self._source.get(key, size_max=PACK_OBJECT_BYTES_MAX)
        chunks = _chunks(key, name, data)
        if chunks is None or not needed <= chunks:
            raise ObjectCorrupt("get", key, f"expected {name}, found {digest(data)}")
        if held is not None and not held <= chunks:
            raise ObjectConflict(
                "put", key, "the two stores kept different chunks of this pack; copy to an empty store"
            )
        written = self._write(key, data)
        self._verified[key] = chunks
        return written

    def _write(self, key: str, data: bytes) -> int:
        (self._target.replace if key in self._target_keys else self._target.put)(key, data)
        return len(data)

    def _count(self, written: int) -> None:
        self._result.objects += bool(written)
        self._result.bytes += written


def _verifier(store: ObjectStore, keys: ClusterKeys | None) -> Verifier:
    return Verifier(store, keys, deep=False, stop_at_first=True, chain=False)


def _read(store: ObjectStore, key: str) -> bytes:
    """The object; empty if it is gone or damaged."""
    try:
        return store.get(key, size_max=PACK_OBJECT_BYTES_MAX)
    except ObjectMissing, ObjectCorrupt:
        return b""


def _chunks(key: str, name: str, data: bytes) -> set[str] | None:
    """The chunks in an object; None if its bytes do not fit its name."""
    if not key.startswith(PACKS_PREFIX):
        return set() if digest(data) == name else None
    return {entry.digest for entry in PackReader.from_bytes(data).entries} if is_pack(data, name) else None
