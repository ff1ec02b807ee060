"""Packs: many chunks in one object, so that one epoch of one participant costs one write and one fsync.

Format, version 1 (big endian)::

    header    4s "CLPK" | u8 version | u8 1 if repacked, else 0 | 2 zero bytes
    payloads  back to back, each compressed with zstd (method 1) or stored (method 0)
    salt      16 random bytes, only in an encrypted store
    stamp     u64 epoch that wrote it (older builds: nothing);
              if repacked: 32s BLAKE3 of its id as text, header and payloads
    index     per chunk: 32s BLAKE3 of the uncompressed bytes | u64 offset | u32 stored bytes | u32 bytes | u8 method
    footer    32s BLAKE3 of header and index | u64 offset of the index | u32 chunks | u8 version | 4s "KPLC"

The pack's id is the digest of all of it. A reader takes a small pack with one request. Of a large one it takes the end,
which has footer and index, and then chunks by their range.

The stamp gives equal chunks of different epochs different packs. So a key that the collector deletes is never needed
again. A repacked pack lacks chunks that no epoch names, and keeps its id. `is_pack` checks both kinds.

Rules:
    * Every size is checked against `limits` and the object's size before memory is allocated. A chunk must decompress
      to exactly its indexed size, at most `CHUNK_BYTES_MAX`, in a bounded window. This stops decompression bombs (T8).
    * A restore reads chunks sequentially, so the reader fetches `READ_AHEAD_BYTES` at a time.
    * With a remote store, the caller announces the chunks it expects, and they are fetched in parallel. The process
      caches the indexes of large packs it has written or read, so their chunks also cost one request.
    * A chunk's digest is checked on every read. A mismatch raises `ObjectCorrupt` with the pack, the chunk, and the
      expected and actual values.
    * The builder takes one chunk at a time and never copies its buffer, so a background task can call `add` until its
      time slice ends.

This module does not interpret chunks or track which packs are still needed.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from compression import zstd
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from protocol.epochs.digests import DIGEST_PREFIX, check_digest, digest, pack_key
from protocol.epochs.pack_index import ENTRY, STORED, ZSTD, PackEntry, PackIndex
from protocol.errors import LimitExceeded, ObjectCorrupt, ObjectTooLarge, StoreError
from protocol.ids import Digest
from protocol.limits import CHUNK_BYTES_MAX, DECOMPRESSED_BYTES_MAX, KIB, MIB, PACK_TARGET_BYTES
from protocol.ports import ObjectStore, distant, map_parallel

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from protocol.epochs.manifest import ChunkRef

__all__ = [
    "PACK_VERSION",
    "BytesSource",
    "ChunkReader",
    "PackBuilder",
    "PackEntry",
    "PackReader",
    "digest",
]

PACK_VERSION: Final = 1
COMPRESSION_LEVEL: Final = 1
"""Measured on msgpack records: level 3 saves 2 % more than level 1; what it costs comes out of the agents' time."""
PACK_BYTES_MAX: Final = PACK_TARGET_BYTES + 2 * CHUNK_BYTES_MAX
"""The last chunk may overshoot the target, and the index needs space too."""
READERS_REMEMBERED_MAX: Final = 256
"""Pack indexes that a `ChunkReader` keeps: 49 bytes per chunk, about 50 KB for a full pack of 64 KiB chunks."""
READ_AHEAD_BYTES: Final = 256 * KIB
"""Read at once if a chunk follows the one before it. A pack of up to this size is read whole. Each `PackReader` holds
at most twice this much, and its index."""
EXPECTED_BYTES_MAX: Final = 16 * MIB
"""Maximum bytes that a `ChunkReader` prefetches at once."""

_HEADER: Final = struct.Struct(">4sB3x")
_FOOTER: Final = struct.Struct(">32sQIB4s")
_MAGIC: Final = b"CLPK"
_END_MAGIC: Final = b"KPLC"
_REPACKED: Final = _MAGIC + bytes((PACK_VERSION, 1, 0, 0))
_STAMP_BYTES: Final = 32
_CHUNK_COST_BYTES: Final = 512
"""What even the smallest chunk takes in memory while it waits to be read."""
_GAP_BYTES_MAX: Final = 64 * KIB
"""Chunks that are at most so far apart share a request."""
_SPAN_BYTES_MAX: Final = 2 * MIB
"""A bucket gives several ranges faster than one long one."""
_REOPENS_MAX: Final = 3
"""A pack may be repacked between two reads. Each time it loses at least half of its bytes."""
_CHUNKS_MAX: Final = 1 << 20
"""Chunks in one pack: its index then takes 49 MiB, still one read."""
_DECOMPRESSION: Final[dict[int, int]] = {zstd.DecompressionParameter.window_log_max: 23}
"""8 MiB: no honest frame needs a larger window."""
_SMALL_BYTES: Final = 64
"""Shorter chunks are stored: zstd's own frame would eat the gain."""


class PackBuilder:
    """Collects chunks of one pack in memory.

    Invariant: a chunk is in the pack once, however often it is added.
    """

    __slots__ = ("_compressor", "_entries", "_epoch", "_finished", "_hasher", "_index", "_offset", "_parts", "_salt")

    def __init__(self, epoch: int = 0, salt: bytes = b"") -> None:
        self._salt = salt
        self._epoch = epoch
        # One buffer would be copied each time it grows, and that would hold the event loop.
        self._parts: list[bytes] = []
        self._hasher = blake3()
        self._entries: dict[Digest, PackEntry] = {}
        self._index = bytearray()
        """Built incrementally, because building it at the end would block the event loop."""
        self._compressor: zstd.ZstdCompressor | None = None
        """Made when the first chunk needs it: many small packs have none that does."""
        self._offset = 0
        self._finished = False
        self._write(_HEADER.pack(_MAGIC, PACK_VERSION))

    def add(self, chunk: bytes, name: Digest | None = None, *, readable: bool = False) -> Digest:
        """Take one chunk.

        Args:
            chunk: At most `CHUNK_BYTES_MAX` bytes. About 64 KiB keep one call below half a millisecond.
            name: Its digest, from whoever has computed it already.
            readable: Store the chunk uncompressed, because it is human-readable text.

        Returns:
            The digest to put into a `ChunkRef`.

        Raises:
            LimitExceeded: The chunk is too large; the pack is unchanged.
        """
        assert not self._finished, "the pack was finished"
        if len(chunk) > CHUNK_BYTES_MAX:
            raise LimitExceeded(f"chunk of {len(chunk)} bytes; at most {CHUNK_BYTES_MAX} fit")
        name = name or digest(chunk)
        if name in self._entries:
            return name
        payload = chunk
        method = STORED
        if len(chunk) >= _SMALL_BYTES and not readable:
            if self._compressor is None:
                self._compressor = zstd.ZstdCompressor(level=COMPRESSION_LEVEL)
            compressed = self._compressor.compress(chunk, zstd.ZstdCompressor.FLUSH_FRAME)
            # If it saves less than a sixteenth, it is not worth the time to decompress.
            if len(compressed) < len(chunk) - len(chunk) // 16:
                payload = compressed
                method = ZSTD
        self._entries[name] = PackEntry(name, self._offset, len(payload), len(chunk), method)
        self._index += ENTRY.pack(bytes.fromhex(name[3:]), self._offset, len(payload), len(chunk), method)
        self._write(payload)
        return name

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size_bytes(self) -> int:
        """Size so far, index not counted."""
        return self._offset

    @property
    def full(self) -> bool:
        """Time to finish this pack and begin another one."""
        return self._offset >= PACK_TARGET_BYTES or len(self._entries) >= _CHUNKS_MAX

    def finish(self) -> tuple[bytes, Digest, tuple[PackEntry, ...]]:
        """End the pack.

        Returns:
            Its bytes, its digest (the pack's id) and its index in the order of `add`. The builder is used up.
        """
        parts, name = self.finish_in_parts()
        return b"".join(parts), name, tuple(self._entries.values())

    def finish_in_parts(self) -> tuple[list[bytes], Digest]:
        """End the pack without a copy. Returns the parts of its bytes, and its digest."""
        assert not self._finished, "the pack was finished"
        index = bytes(self._index)
        self._write(self._salt)
        if self._epoch:
            self._write(self._epoch.to_bytes(8, "big"))
        start = self._offset
        self._write(index)
        check = blake3(_HEADER.pack(_MAGIC, PACK_VERSION) + index).digest()
        self._write(_FOOTER.pack(check, start, len(self._entries), PACK_VERSION, _END_MAGIC))
        self._finished = True
        parts = self._parts
        self._parts = []
        return parts, Digest(DIGEST_PREFIX + self._hasher.hexdigest())

    def _write(self, data: bytes) -> None:
        self._parts.append(data)
        self._hasher.update(data)
        self._offset += len(data)


class BytesSource:
    """An in-memory source for `PackReader`."""

    __slots__ = ("_data", "key")

    def __init__(self, data: bytes, key: str = "pack") -> None:
        self._data = data
        self.key = key

    def size(self) -> int:
        """Bytes of the pack."""
        return len(self._data)

    def read(self, offset: int, length: int) -> bytes:
        """Exactly this range."""
        return self._data[offset : offset + length]

    def headers(self) -> tuple[bytes, ...]:
        """Return the candidate headers."""
        return (self._data[: _HEADER.size],)

    def hold_from(self, offset: int) -> None:
        """Do nothing: the whole pack is already in memory."""


class StoreSource:
    """A pack in an object store, of which the size and the last bytes may be known. `read` needs neither."""

    __slots__ = ("_end", "_size", "_store", "key")

    def __init__(self, store: ObjectStore, pack: str, size: int = 0, end: bytes = b"") -> None:
        self._store = store
        self._size = size
        self._end = end
        self.key = pack_key(pack)

    def size(self) -> int:
        """Bytes of the object."""
        return self._size

    def read(self, offset: int, length: int) -> bytes:
        """Exactly this range. Raises `StoreError`."""
        at = offset - (self._size - len(self._end))
        is_held = self._end and at >= 0
        return self._end[at : at + length] if is_held else self._store.get_range(self.key, offset, length)

    def hold_from(self, offset: int) -> None:
        """Keep the bytes from here on, and no others. Raises `StoreError`."""
        self._end = self.read(offset, self._size - offset)

    def headers(self) -> tuple[bytes, ...]:
        """Return the candidate headers. The footer's digest identifies the right one, which saves a request."""
        return _HEADER.pack(_MAGIC, PACK_VERSION), _REPACKED


def remember_index(store: ObjectStore, name: str, data: bytes) -> None:
    """Cache the index of a stored pack, so that `ChunkReader.expect` need not fetch it."""
    if len(data) > READ_AHEAD_BYTES and (remote := distant(store)):
        remote.remember(name, len(data), data[_FOOTER.unpack(data[-_FOOTER.size :])[1] :])


class PackReader:
    """Reads single chunks of one pack. An index entry is decoded and checked only when it is needed.

    Raises from every method: `ObjectCorrupt` for bytes that do not fit, any `StoreError` of the store.
    """

    __slots__ = ("_next", "_payloads_end", "_window", "_window_start", "index", "key", "source")

    def __init__(self, source: BytesSource | StoreSource) -> None:
        self.source = source
        self.key = source.key
        self._next = _HEADER.size
        """Offset after the chunk that was read last."""
        self._payloads_end = 0
        self._window = memoryview(b"")
        """What was read last, from `_window_start` on."""
        self._window_start = 0
        self.index = self._read_index()

    @classmethod
    def open(cls, store: ObjectStore, pack: str) -> PackReader:
        """The pack with this digest."""
        key = pack_key(pack)
        try:
            source = BytesSource(store.get(key, size_max=READ_AHEAD_BYTES), key)
        except ObjectTooLarge as error:
            size = error.size
        except StoreError as error:
            # Where one block of a disk or of an encrypted object is damaged, the chunks in the other blocks can still
            # be read.
            if not isinstance(error, ObjectCorrupt) and error.errno_name != "EIO":
                raise
            size = store.size(key)
        else:
            return cls(source)
        if size > READ_AHEAD_BYTES and distant(store):
            with suppress(ObjectCorrupt):
                end = store.get_range(key, size - READ_AHEAD_BYTES, READ_AHEAD_BYTES)
                return cls(StoreSource(store, pack, size, end))
        return cls(StoreSource(store, pack, size))

    @classmethod
    def open_known(cls, store: ObjectStore, pack: str) -> PackReader:
        """Like `open`, but without a request if the process has cached the index, which may be out of date."""
        remote = distant(store)
        known = None if remote is None else remote.index(pack)
        if known is not None:
            return cls(StoreSource(store, pack, *known))
        reader = cls.open(store, pack)
        if remote is not None and (end := reader.large_end()):
            remote.remember(pack, *end)
        return reader

    @classmethod
    def from_bytes(cls, data: bytes, *, key: str = "pack") -> PackReader:
        """A pack in memory; `key` is what errors call it."""
        return cls(BytesSource(data, key))

    @property
    def entries(self) -> tuple[PackEntry, ...]:
        """The index, in the order of the pack."""
        return tuple(map(self._checked, self.index))

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self.index.get(name) is not None

    def chunk(self, name: str) -> bytes:
        """The uncompressed bytes of one chunk, checked against its digest.

        Args:
            name: The chunk's digest.
        """
        entry = self.entry(name)
        if entry is None:
            check_digest(name)
            raise self._corrupt(f"chunk {name} is not in this pack's index of {len(self.index)} chunks")
        return _decode_chunk(self.key, entry, self._payload(entry))

    def entry(self, name: str) -> PackEntry | None:
        """The location of the chunk with this digest, or None if the pack lacks it."""
        entry = self.index.get(name)
        return None if entry is None else self._checked(entry)

    def large_end(self) -> tuple[int, bytes] | None:
        """The size of a large pack, and its bytes from the index on."""
        size = self.source.size()
        start = self._payloads_end
        return (size, self.source.read(start, size - start)) if size > READ_AHEAD_BYTES else None

    def spans(self, names: Iterable[str]) -> list[list[PackEntry]]:
        """Group the named chunks of this pack into ranges that are close enough for one request."""
        return spans_of(filter(None, map(self.entry, names)))

    def read_span(self, span: list[PackEntry]) -> dict[str, bytes]:
        """Read one of `spans` and return its chunks by digest. Thread-safe."""
        return read_span(self.source, span)

    def chunks(self) -> Iterator[tuple[PackEntry, bytes]]:
        """Every chunk, in the order of the pack."""
        for entry in self.entries:
            yield entry, self.chunk(entry.digest)

    def _payload(self, entry: PackEntry) -> memoryview:
        start = entry.offset
        end = entry.offset + entry.stored
        if not self._window_start <= start <= end <= self._window_start + len(self._window):
            ahead = min(READ_AHEAD_BYTES, self._payloads_end - start) if start == self._next else 0
            self._window = memoryview(self._read(start, entry.stored, ahead))
            self._window_start = start
        self._next = end
        return self._window[start - self._window_start : end - self._window_start]

    def _read(self, start: int, length: int, ahead: int) -> bytes:
        if ahead > length:
            try:
                return self.source.read(start, ahead)
            except StoreError:
                pass  # perhaps only a later chunk cannot be read: then reading that one will say so
        return self.source.read(start, length)

    def _read_index(self) -> PackIndex:
        size = self.source.size()
        if not _HEADER.size + _FOOTER.size <= size <= PACK_BYTES_MAX + _CHUNKS_MAX * ENTRY.size:
            raise self._corrupt(f"{size} bytes is not a valid size for a pack")
        check, start, count, version, end = _FOOTER.unpack(self.source.read(size - _FOOTER.size, _FOOTER.size))
        if end != _END_MAGIC:
            raise self._corrupt(f"expected {_END_MAGIC!r} at its end, found {end!r}: cut short, or not a pack")
        if version != PACK_VERSION:
            raise self._corrupt(f"pack of format version {version}; this build reads version {PACK_VERSION}")
        if count > _CHUNKS_MAX or start + count * ENTRY.size + _FOOTER.size != size:
            raise self._corrupt(f"its footer places an index of {count} chunks at {start} in {size} bytes")
        self.source.hold_from(start)
        index = self.source.read(start, count * ENTRY.size)
        headers = {blake3(header + index).digest(): header for header in self.source.headers()}
        if (header := headers.get(check)) is None:
            raise self._corrupt(f"index: expected digest {check.hex()}, found {next(iter(headers)).hex()}")
        if header not in (_HEADER.pack(_MAGIC, PACK_VERSION), _REPACKED):
            raise self._corrupt(f"expected header {_MAGIC!r} version {PACK_VERSION}, found {header!r}")
        self._payloads_end = start
        return PackIndex(index)

    def _checked(self, entry: PackEntry) -> PackEntry:
        inside = _HEADER.size <= entry.offset and entry.offset + entry.stored <= self._payloads_end
        sized = entry.bytes <= min(CHUNK_BYTES_MAX, DECOMPRESSED_BYTES_MAX) and (
            entry.stored == entry.bytes if entry.method == STORED else entry.method == ZSTD
        )
        if not (inside and sized):
            raise self._corrupt(
                f"index entry of chunk {entry.digest} says {entry.stored} bytes at {entry.offset}, "
                f"{entry.bytes} uncompressed, method {entry.method}"
            )
        return entry

    def _corrupt(self, reason: str) -> ObjectCorrupt:
        return ObjectCorrupt("get", self.key, reason)


def spans_of(entries: Iterable[PackEntry]) -> list[list[PackEntry]]:
    """Group chunks of one pack into ranges that are close enough for one request."""
    spans: list[list[PackEntry]] = []
    for entry in sorted(entries, key=attrgetter("offset")):
        last = spans[-1] if spans else None
        near = last and entry.offset - last[-1].offset - last[-1].stored <= _GAP_BYTES_MAX
        if last and near and entry.offset - last[0].offset < _SPAN_BYTES_MAX:
            last.append(entry)
        else:
            spans.append([entry])
    return spans


def read_span(source: BytesSource | StoreSource, span: list[PackEntry]) -> dict[str, bytes]:
    """Read one of `spans_of` and return its chunks by digest. Raises `ObjectCorrupt` if one differs from its entry."""
    start = span[0].offset
    end = max([entry.offset + entry.stored for entry in span])
    data = memoryview(source.read(start, end - start))
    key = source.key
    return {entry.digest: _decode_chunk(key, entry, data[entry.offset - start :][: entry.stored]) for entry in span}


def _decode_chunk(key: str, entry: PackEntry, payload: memoryview) -> bytes:
    name = entry.digest
    data = bytes(payload) if entry.method == STORED else _decompress(key, entry, payload)
    if len(data) != entry.bytes:
        raise ObjectCorrupt("get", key, f"chunk {name}: expected {entry.bytes} bytes, found {len(data)}")
    found = digest(data)
    if found != name:
        raise ObjectCorrupt("get", key, f"chunk {name}: expected this digest, found {found}")
    return data


def _decompress(key: str, entry: PackEntry, payload: bytes | memoryview) -> bytes:
    decompressor = zstd.ZstdDecompressor(options=_DECOMPRESSION)
    try:
        # Allowing one extra byte cheaply detects a frame that decompresses to more than its declared size.
        data = decompressor.decompress(payload, entry.bytes + 1)
    except zstd.ZstdError as error:
        raise ObjectCorrupt("get", key, f"chunk {entry.digest}: {error}") from None
    if len(data) > entry.bytes:
        reason = f"decompresses to more than the {entry.bytes} bytes in its index"
    elif not decompressor.eof or decompressor.unused_data:
        reason = f"its {entry.stored} stored bytes are not one zstd frame"
    else:
        return data
    raise ObjectCorrupt("get", key, f"chunk {entry.digest}: {reason}")


def is_pack(data: bytes, name: str) -> bool:
    """Whether these bytes are the pack with this id, as it was written or repacked."""
    if not data.startswith(_REPACKED):
        return digest(data) == name
    try:
        _ = PackReader.from_bytes(data).entries
    except ObjectCorrupt:
        return False
    end = _FOOTER.unpack(data[-_FOOTER.size :])[1] - _STAMP_BYTES
    return data[end : end + _STAMP_BYTES] == _stamp(name, memoryview(data)[:end])


def is_repacked(store: ObjectStore, name: str) -> bool:
    """Whether the pack's header marks it as repacked. Raises `StoreError`."""
    try:
        return store.get_range(pack_key(name), 0, _HEADER.size) == _REPACKED
    except ObjectCorrupt:
        return False


def repacked_size(entries: Iterable[PackEntry]) -> int:
    """Bytes of a repacked pack with these chunks."""
    return _HEADER.size + sum(entry.stored + ENTRY.size for entry in entries) + _STAMP_BYTES + _FOOTER.size


def repack(data: bytes, name: str, live: Container[str]) -> bytes:
    """The same pack with only these chunks.

    Raises:
        ObjectCorrupt: The pack is damaged. A new stamp would hide that.
    """
    if not is_pack(data, name):
        raise ObjectCorrupt("get", pack_key(name), f"expected digest {name}, found {digest(data)}")
    body = bytearray(_REPACKED)
    index = bytearray()
    for entry in PackReader.from_bytes(data, key=pack_key(name)).entries:
        if entry.digest in live:
            index += ENTRY.pack(bytes.fromhex(entry.digest[3:]), len(body), entry.stored, entry.bytes, entry.method)
            body += data[entry.offset : entry.offset + entry.stored]
    body += _stamp(name, body)
    check = blake3(_REPACKED + index).digest()
    return b"".join((body, index, _FOOTER.pack(check, len(body), len(index) // ENTRY.size, PACK_VERSION, _END_MAGIC)))


def _stamp(name: str, body: bytearray | memoryview) -> bytes:
    return blake3(name.encode()).update(body).digest()


class ChunkReader:
    """Reads chunks by reference over many packs, keeping the indexes that were used last. Not thread safe."""

    __slots__ = ("_expected", "_fetched", "_local_packs", "_readers", "_store")

    def __init__(self, store: ObjectStore, local_packs: dict[str, bytes] | None = None) -> None:
        self._local_packs = local_packs or {}
        """Packs that are not in the store, by digest."""
        self._store = store
        self._readers: OrderedDict[str, PackReader] = OrderedDict()
        self._expected: OrderedDict[tuple[str, str], int] = OrderedDict()
        """Pack and digest of chunks that will be read -> their bytes."""
        self._fetched: dict[tuple[str, str], bytes | StoreError] = {}

    def expect(self, refs: Iterable[ChunkRef], later: Iterable[ChunkRef] = ()) -> ChunkReader:
        """Announce the chunks to be read next, in roughly this order, so that remote reads can run in parallel.

        If a request is needed, the first chunks of `later` are prefetched as well.
        """
        if not distant(self._store):
            return self
        wanted = OrderedDict(((ref.pack, ref.digest), ref.bytes) for ref in refs if ref.pack not in self._local_packs)
        if not all(isinstance(self._fetched.get(key), bytes) for key in wanted):
            budget = EXPECTED_BYTES_MAX - sum(wanted.values())
            for ref in later:
                if (budget := budget - max(ref.bytes, _CHUNK_COST_BYTES)) < 0:
                    break
                if ref.pack not in self._local_packs:
                    wanted[ref.pack, ref.digest] = ref.bytes
            self._expected = wanted
            self._fetched = {}
        return self

    def pack(self, name: str) -> PackReader:
        """The reader of one pack. Raises `ObjectMissing`, `ObjectCorrupt`, `StoreError`."""
        reader = self._readers.get(name)
        if reader is not None:
            self._readers.move_to_end(name)
            return reader
        data = self._local_packs.get(name)
        reader = PackReader.open(self._store, name) if data is None else PackReader.from_bytes(data)
        self._keep(name, reader)
        return reader

    def _keep(self, name: str, reader: PackReader) -> None:
        self._readers[name] = reader
        if len(self._readers) > READERS_REMEMBERED_MAX:
            self._readers.popitem(last=False)

    def read(self, ref: ChunkRef) -> bytes:
        """One chunk, checked against its reference.

        Raises:
            ObjectCorrupt: With pack, chunk, what was expected and what was found.
            StoreError: Anything else that went wrong, `ObjectMissing` for a pack that is gone.
        """
        data = self._chunk(ref)
        if len(data) != ref.bytes:
            raise ObjectCorrupt(
                "get",
                pack_key(ref.pack),
                f"chunk {ref.digest}: its reference says {ref.bytes} bytes, it has {len(data)}",
            )
        return data

    def _fetch(self, first: tuple[str, str]) -> None:
        """Read this expected chunk, and the next ones."""
        self._expected.move_to_end(first, last=False)
        wanted: dict[str, list[str]] = {}
        budget = EXPECTED_BYTES_MAX
        while self._expected and budget > 0 and len(wanted) < READERS_REMEMBERED_MAX:
            (pack, name), size = self._expected.popitem(last=False)
            budget -= size
            wanted.setdefault(pack, []).append(name)
        self._fetched = {}
        opened = map_parallel(self._store, partial(self._fetch_pack, wanted), wanted)
        for pack, reader in zip(wanted, opened, strict=True):
            if reader is None:
                self._readers.pop(pack, None)
            else:
                self._keep(pack, reader)

    def _fetch_pack(self, wanted: dict[str, list[str]], pack: str) -> PackReader | None:
        """Fetch one pack's wanted chunks, in parallel with other packs. Returns its reader if that is still usable."""
        store = self._store
        reader = self._readers.get(pack)
        remote = distant(self._store)
        assert remote is not None, "nothing is expected of another store"
        try:
            if reader is None:
                reader = PackReader.open_known(store, pack)
            spans = reader.spans(wanted[pack])
            for chunks in map_parallel(store, reader.read_span, spans):
                self._fetched.update({(pack, name): data for name, data in chunks.items()})
            if sum(map(len, spans)) == len(wanted[pack]):
                return reader
        except ObjectCorrupt:
            pass
        except StoreError as error:
            self._fetched.update({(pack, name): error for name in wanted[pack]})
            return reader
        # The index may be out of date, or a chunk damaged. To read the chunks one by one tells which.
        remote.forget(pack)
        return None

    def _chunk(self, ref: ChunkRef) -> bytes:
        if self._expected or self._fetched:
            if (key := (ref.pack, ref.digest)) in self._expected:
                self._fetch(key)
            fetched = self._fetched.get(key)
            if isinstance(fetched, StoreError):
                del self._fetched[key]
                raise fetched
            if fetched is not None:
                return fetched
        for _ in range(_REOPENS_MAX):
            try:
                return self.pack(ref.pack).chunk(ref.digest)
            except ObjectCorrupt:
                if not is_repacked(self._store, ref.pack):
                    raise
                self._readers.pop(ref.pack, None)  # its index may predate the repack
        return self.pack(ref.pack).chunk(ref.digest)

    def join(self, refs: Iterable[ChunkRef], *, size_max: int) -> bytes:
        """Chunks joined; the sum of the references' sizes is checked before anything is read.

        Raises:
            ObjectCorrupt: As `read`, or the sum is over `size_max`.
            StoreError: As `read`.
        """
        wanted = list(refs)
        total = sum(ref.bytes for ref in wanted)
        if total > size_max:
            raise ObjectCorrupt(
                "get", "chunks", f"{len(wanted)} chunks of {total} bytes; at most {size_max} can be read"
            )
        return b"".join([self.read(ref) for ref in wanted])
