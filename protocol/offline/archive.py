"""One epoch as one file: a tar archive of the objects that it names, under their keys.

Packs contain only this epoch's chunks. The archive is canonical: sorted names, no timestamps, no owners. The reader
accepts nothing else, so no byte can change unnoticed. Nothing is ever extracted to a path from the file.
"""

from __future__ import annotations

import os
import tarfile
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple, NoReturn

import msgspec

from protocol.data_format import DATA_FORMAT, UNIFIED_FORMAT_MIN, too_new
from protocol.epochs.digests import FORMAT_KEY, epoch_of_key, manifest_key
from protocol.epochs.documents import canonical_json
from protocol.epochs.genuine import GenuineManifests
from protocol.epochs.packs import repack
from protocol.epochs.signatures import countersigned, is_countersigned, is_genuine, split_signature
from protocol.epochs.stored import read_outline
from protocol.epochs.walk import walk_epoch
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError, printable
from protocol.limits import KIB, MANIFEST_BYTES_MAX, PACK_OBJECT_BYTES_MAX, SNAPSHOT_OBJECT_BYTES_MAX
from protocol.offline.verify import verify_epoch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    from protocol.keys import ClusterKeys
    from protocol.offline.findings import VerifyReport
    from protocol.ports import ObjectStore

SIGNATURE_KEY: Final = "signature"
"""The Ed25519 signature of a manifest that an older build wrote without one, or that a former secret has signed."""
_BLOCK: Final = 512
_END: Final = bytes(2 * _BLOCK)
_OBJECT_BYTES_MAX: Final = max(MANIFEST_BYTES_MAX, PACK_OBJECT_BYTES_MAX, SNAPSHOT_OBJECT_BYTES_MAX)


def write_archive(
    store: ObjectStore, epoch: int, keys: ClusterKeys | None, file: BinaryIO, more: dict[str, bytes] | None = None
) -> None:
    """Write an epoch. One object at a time is in memory.

    Args:
        store: Where it is.
        epoch: The epoch number.
        keys: Sign a manifest that has only its MAC or is of a former secret, if it is genuine.
        file: Takes the archive.
        more: Extra objects to include. `Archive.verify` rejects an archive that has them.

    Raises:
        StoreError: The epoch is damaged, or the store failed.
    """
    more = dict(more or {})
    data = store.get(manifest_key(epoch), size_max=MANIFEST_BYTES_MAX)
    if keys is not None and _needs_signature(store, epoch, data, keys):
        more[SIGNATURE_KEY] = countersigned(data, keys).encode()
    for key, data in _contents(store, epoch, more):
        file.writelines((_header(key, len(data)), data, bytes(-len(data) % _BLOCK)))
    file.write(_END)


def _needs_signature(store: ObjectStore, epoch: int, data: bytes, keys: ClusterKeys) -> bool:
    """Whether the manifest is genuine, but the current public key cannot prove that."""
    if is_countersigned(*split_signature(data), keys):
        return False
    return GenuineManifests(store, keys).accepts(data, read_outline(store, epoch))


def _format_of(store: ObjectStore) -> int:
    """Return the store's data format. The archive uses the same, so the same releases can read both."""
    try:
        number = int(msgspec.json.decode(store.get(FORMAT_KEY, size_max=4 * KIB))["format"])
    except ObjectMissing, msgspec.MsgspecError, ValueError, LookupError, TypeError, RecursionError:
        return DATA_FORMAT
    return number if number >= UNIFIED_FORMAT_MIN else 1


def _contents(store: ObjectStore, epoch: int, more: dict[str, bytes]) -> Iterator[tuple[str, bytes]]:
    described = {"cluster": read_outline(store, epoch).cluster, "format": _format_of(store)}
    generated = {FORMAT_KEY: canonical_json(described), **more}
    digests: dict[str, str] = {}
    chunks: dict[str, set[str]] = {}
    for named in walk_epoch(store, epoch):
        digests[named.key] = named.digest
        if named.chunk is not None:
            chunks.setdefault(named.key, set()).add(named.chunk.digest)
    for key in sorted({*generated, *digests}):
        data = generated.get(key) or store.get(key, size_max=_OBJECT_BYTES_MAX)
        yield key, repack(data, digests[key], chunks[key]) if key in chunks else data


def _header(key: str, size: int) -> bytes:
    member = tarfile.TarInfo(key)
    member.size = size
    member.mode = 0o600
    return member.tobuf(tarfile.USTAR_FORMAT)


class _Extent(NamedTuple):
    offset: int
    size: int


class Archive:
    """An exported epoch as an `ObjectStore` that only reads.

    Args:
        file: The caller keeps it open.
        name: What errors call it.

    Raises:
        ObjectCorrupt: It is not an archive of one epoch.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        self.url = name
        self._descriptor = file.fileno()
        self._extents: dict[str, _Extent] = {}
        offset = 0
        while (block := os.pread(self._descriptor, len(_END) + 1, offset)) != _END:
            offset = self._add(block[:_BLOCK], offset)
        epochs = list(filter(None, map(epoch_of_key, self._extents)))
        if len(epochs) != 1:
            self._refuse(f"it has {len(epochs)} manifests, and an export has one")
        self.epoch: int = epochs[0]

    def _add(self, block: bytes, offset: int) -> int:
        try:
            member = tarfile.TarInfo.frombuf(block, "ascii", "strict")
            canonical = block == _header(member.name, member.size) and member.name > next(reversed(self._extents), "")
        except tarfile.TarError, ValueError:
            member = None
            canonical = False
        if member is None or not canonical:
            self._refuse(
                f"it is damaged at byte {offset}" if offset else "it is not an archive from `cleancut epoch export`"
            )
        end = offset + _BLOCK + member.size
        padding = -member.size % _BLOCK
        if os.pread(self._descriptor, padding, end) != bytes(padding):
            self._refuse(f"it is damaged or cut short in {printable(member.name)}")
        self._extents[member.name] = _Extent(offset + _BLOCK, member.size)
        return end + padding

    def verify(self, key: Ed25519PublicKey | None) -> VerifyReport:
        """Verify the signature (if a key is given), every byte of the epoch, and that the file has nothing else.

        Raises:
            ObjectCorrupt: With the first thing that is wrong.
        """
        if (number := _format_of(self)) > DATA_FORMAT:
            self._refuse(too_new("it", number))
        data = self.get(manifest_key(self.epoch), size_max=MANIFEST_BYTES_MAX)
        unsigned, signature = split_signature(data)
        more = {}
        if SIGNATURE_KEY in self._extents:
            more[SIGNATURE_KEY] = self.get(SIGNATURE_KEY, size_max=KIB)
            unsigned = data
            signature = more[SIGNATURE_KEY].decode(errors="replace")
        if key is not None and not signature:
            self._refuse("it is not signed; export it again with the cluster's secret")
        if key is not None and not is_genuine(unsigned, signature, key):
            self._refuse("its signature does not match this key: it was changed, or is from another cluster")
        report = verify_epoch(self, self.epoch, None, stop_at_first=True)
        if not report.ok:
            self._refuse(str(report.findings[0]))
        others = set(self._extents)
        for name, data in _contents(self, self.epoch, more):
            if self.get(name, size_max=_OBJECT_BYTES_MAX) == data:
                others.remove(name)
        if others:
            self._refuse(f"{printable(min(others))} has bytes that do not belong to the epoch")
        return report

    def _refuse(self, reason: str) -> NoReturn:
        raise ObjectCorrupt("open", self.url, reason) from None

    def size(self, key: str) -> int:
        if key not in self._extents:
            raise ObjectMissing("get", key, "it is not in the file")
        return self._extents[key].size

    def get(self, key: str, *, size_max: int) -> bytes:
        if self.size(key) > size_max:
            raise ObjectCorrupt("get", key, f"the object has {self.size(key)} bytes; at most {size_max} can be read")
        return self.get_range(key, 0, self.size(key))

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        if not 0 <= offset <= offset + length <= self.size(key):
            raise ObjectCorrupt(
                "get", key, f"{length} bytes from {offset} were requested, but the object has {self.size(key)}"
            )
        return os.pread(self._descriptor, length, self._extents[key].offset + offset)

    def list(self, prefix: str) -> Iterator[str]:
        return (key for key in self._extents if key.startswith(prefix))

    def put(self, key: str, data: bytes = b"") -> NoReturn:
        """Refuse, as `replace` and `delete` do."""
        raise StoreError("put", key, "an exported epoch is read-only", errno_name="EROFS")

    replace = delete = put
